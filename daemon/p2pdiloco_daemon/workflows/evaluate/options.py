"""What `eval` is asked to do. Importing this module does not import torch."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from p2pdiloco_daemon.member.options import OWN_READING
from p2pdiloco_daemon.options.flags import Flag, Operand, Options
from p2pdiloco_daemon.options.numbers import count_of
from p2pdiloco_daemon.options.shared import DEVICE, JSON
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun


@dataclass(frozen=True, slots=True)
class NamedRun:
    """A run on this machine, which stands for its result."""

    name: str
    run: LocalRun
    source: LocalPeer
    """The peer that has the run's newest model."""


@dataclass(frozen=True, slots=True)
class NamedModel:
    """A model or an adapter, in a folder or on the hub."""

    name: str
    source: str
    run_directory: Path | None = None
    """The directory of the peer whose model was exported to this folder, if that is known."""


@dataclass(frozen=True, kw_only=True)
class EvalOptions(Options):
    USUAL = "RUN|MODEL --data --wrong --no-base --json --device"

    models: Annotated[
        tuple[str, ...],
        Operand(
            "a run's name, a model's folder, or a name on the hub; a run, which the beginning of "
            "its id names too, stands for the model that `export` would write. A model may be an "
            "adapter",
            metavar="RUN|MODEL",
            nargs="*",
            default_help="the only run that is running, else the one started last",
        ),
    ] = ()
    data: Annotated[
        tuple[str, ...],
        Flag(
            "the test rows, in any format that `train` reads; files, folders or glob patterns",
            metavar="PATH",
            nargs="+",
        ),
    ]
    wrong: Annotated[
        Path | None,
        Flag(
            "write the missed rows to this new .csv, .xlsx or .jsonl; it has the models' answers, "
            "and `train` can read it. Where answers are long, it gets those with the highest loss",
            metavar="FILE",
        ),
    ] = None
    no_base: Annotated[bool, Flag("do not score the models' base")] = False
    max_length: Annotated[
        int | None,
        Flag(
            "the most tokens of an example",
            parse=count_of("tokens", 1 << 20),
            metavar="N",
            default_help="2048, or a run's length if that is more",
        ),
    ] = None
    device: Annotated[str, DEVICE] = "auto"
    json: Annotated[bool, JSON] = False
    set: Annotated[tuple[str, ...], OWN_READING] = ()
    """How the files are read, as `data.KEY=VALUE`."""
