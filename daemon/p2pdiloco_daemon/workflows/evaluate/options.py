"""What `eval` is asked to do. Importing this module does not import torch."""

from dataclasses import dataclass
from pathlib import Path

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


@dataclass(frozen=True, slots=True, kw_only=True)
class EvalOptions:
    models: tuple[NamedRun | NamedModel, ...]
    paths: tuple[str, ...]
    settings: tuple[str, ...]
    """How the files are read, as `data.KEY=VALUE`."""
    length: int | None
    wrong: Path | None
    scores_base: bool
    device: str
