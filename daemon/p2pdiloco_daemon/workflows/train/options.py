"""The options of `train`, which has those of a draft, of a bootstrap peer and of a learner."""

import shlex
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, Self

from p2pdiloco.errors import UserError
from p2pdiloco.limits.times import Deadline, read_instant
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.options.flags import Flag, Nested, Operand, Options, with_dashes
from p2pdiloco_daemon.options.shared import (
    ALLOW_PUBLIC,
    EXPORT,
    GGUF,
    JSON_EVENTS,
    OLLAMA,
    PUSH,
    VERBOSE,
    directory_path,
    invite_name,
)
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.training.rollout_backends import VLLM
lazy from p2pdiloco_daemon.workflows.export.launch import Repository, repository_of

NODE_FIELDS = (
    *("limits", "serve", "rollout_backend", "pacing_target", "device", "devices", "shard"),
    *("precision", "micro_batch", "gradient_checkpointing", "compile"),
)
"""The options of `train` that are for the learner. Others, like `port`, only share a name."""


@dataclass(frozen=True, kw_only=True)
class TrainOptions(Options):
    """What `train` is asked to do."""

    USUAL = (
        "--model --data --eval-data --epochs --lr --max-length --from --until --invite --wait-for "
        "--device --serve --out --ollama --gguf --push"
    )

    file: Annotated[
        Path | None,
        Operand(
            "the run's description; it is written if options describe the run",
            nargs="?",
            default_help="named after the data, in the working directory",
        ),
    ] = None
    from_run: Annotated[
        str | None,
        Flag(
            "go on from that run's result, settings and people; `p2pdiloco runs` lists the runs. "
            "This is a new run, and has that run's data too, unless options give others",
            names="--from",
            metavar="RUN",
        ),
    ] = None
    invitees: Annotated[
        tuple[str, ...],
        Flag(
            "print an invite for each of these people",
            names="--invite",
            parse=invite_name,
            metavar="NAME",
            nargs="+",
            default_help="one, or as many as --wait-for needs beside this machine",
        ),
    ] = ()
    until: Annotated[
        str | None,
        Flag(
            "have the model by this time, such as 07:00, or in 8h; the run is shortened to what "
            "the members can train by then, and its learning rate decays towards that end. A "
            "restart keeps the deadline",
            metavar="TIME",
        ),
    ] = None
    stay: Annotated[
        bool,
        Flag(
            "after the export, keep the status page up and serve late members until Ctrl-C; with "
            "--serve, the final model goes on answering"
        ),
    ] = False
    no_train: Annotated[
        bool,
        Flag(
            "leave the training to the other members, so that the run need not fit this machine; "
            "it still serves the run and exports the model"
        ),
    ] = False
    verbose: Annotated[bool, VERBOSE] = False
    json: Annotated[bool, JSON_EVENTS] = False

    draft: Annotated[DraftOptions, Nested()]

    out: Annotated[
        Path | None,
        Flag(
            "where to export the model",
            parse=directory_path,
            metavar="DIR",
            default_help="NAME-model, beside FILE",
            section=EXPORT,
        ),
    ] = None
    gguf: Annotated[str | None, GGUF] = None
    ollama: Annotated[str | None, OLLAMA] = None
    push: Annotated[str | None, PUSH] = None
    allow_public: Annotated[bool, ALLOW_PUBLIC] = False

    peer: Annotated[BootstrapOptions, Nested(without=("no_follow", "outlast", "limits"))]
    node: Annotated[JoinOptions, Nested(only=NODE_FIELDS)]

    words: tuple[str, ...] = ()
    """The command's arguments as they were typed."""
    deadline: Deadline | None = None
    """The time of `--until`, counted from the start of the command."""
    summary_rows: Mapping[str, str] = field(default_factory=dict)
    """What the summary says about the run of `--from`."""

    @classmethod
    def parsed(cls, values: Mapping[str, Any]) -> Self:
        """Also gives each part what it must know of the others. Raises UserError."""
        options = super().parsed(values)
        options.peer.require_known_forget("ollama", "until")
        return replace(
            options,
            draft=options._informed_draft(),
            peer=replace(options.peer, limits=options.node.limits),
            deadline=None if options.until is None else _deadline_of(options.until),
        )

    def command_for(self, file: Path, *, describes_run: bool) -> str:
        """Returns this command with `file` as its FILE, with or without the flags of the run."""
        words = [word for word in self.words if word != "--" and Path(word) != self.file]
        if not describes_run:
            parser = DraftOptions.parser()
            parser.add_argument("--from")
            _, words = parser.parse_known_args(with_dashes(words))
        return shlex.join(["p2pdiloco", "train", str(file), *words])

    @property
    def repository(self) -> Repository | None:
        """The repository of `--push`. Raises UserError for `--allow-public` alone."""
        return repository_of(self.push, self.allow_public)

    @property
    def must_train_here(self) -> bool:
        """Whether the owner gave options for the learner, so that it must be able to start."""
        return bool(self.node.given)

    def _informed_draft(self) -> DraftOptions:
        """Returns the draft's options, with what the other options imply for the run."""
        # Gossip does not count members by invite, so it cannot wait for one that is unused.
        is_gossip = self.draft.settings.get("sync.strategy") in ("gossip", "factored")
        awaits_invites = bool(self.invitees) and not is_gossip
        return replace(
            self.draft,
            needs_text_model=bool(self.gguf or self.ollama or self.node.serve),
            expects_friends=awaits_invites or (self.peer.wait_for or 0) > 1,
            has_deadline=self.until is not None,
            loads_in_4bit=_loads_in_4bit(self.node),
        )


def _loads_in_4bit(node: JoinOptions) -> bool | None:
    """Returns what `--precision` says about the base, or else what vLLM needs."""
    if node.precision != "auto":
        return node.precision == "4bit"
    return False if node.rollout_backend == VLLM else None


def _deadline_of(text: str) -> Deadline:
    """Reads the value of `--until`, counted from now. Raises UserError."""
    now = time.time()
    try:
        due_at = read_instant(text, now, None)
    except UserError as error:
        raise UserError(f"--until: {error}") from error
    return Deadline(text="".join(text.lower().split()), set_at=now, due_at=due_at)
