"""The options of `train`. Their flags and help texts are in `cli/train.py`."""

import shlex
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from p2pdiloco.errors import UserError
from p2pdiloco.limits.times import read_instant
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import Deadline
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.workflows.export.launch import Repository, repository_of

NODE_FIELDS = (
    *("limits", "rollouts", "rollout_backend", "pacing_target", "device", "devices", "shard"),
    *("precision", "micro_batch", "gradient_checkpointing", "compile"),
)
"""The options of `train` that are for the learner. Others, like `port`, only share a name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainOptions:
    """What `train` is asked to do, with the options for the spec, the node and its learner."""

    file: Path | None
    from_run: str | None
    invitees: tuple[str, ...]
    until: Deadline | None
    out: Path | None
    gguf: str | None
    ollama: str | None
    push: Repository | None
    stay: bool
    no_train: bool
    draft: DraftOptions
    peer: BootstrapOptions
    node: JoinOptions
    flags: tuple[str, ...] = ()
    """The command's words as they were typed, without FILE."""
    other_flags: tuple[str, ...] = ()
    """Those of them that do not describe the run."""
    summary_rows: Mapping[str, str] = field(default_factory=dict)
    """What the summary says about the run of `--from`."""

    @classmethod
    def parsed(cls, values: Mapping[str, Any]) -> Self:
        """Reads the values of a parser. Raises UserError for flags that contradict each other."""
        return cls(
            file=values["file"],
            from_run=values["from_run"],
            invitees=tuple(values["invite"]),
            until=None if values["until"] is None else _deadline_of(values["until"]),
            out=values["out"],
            gguf=values["gguf"],
            ollama=values["ollama"],
            push=repository_of(values["push"], values["allow_public"]),
            stay=values["stay"],
            no_train=values["no_train"],
            draft=DraftOptions.parsed(values),
            peer=BootstrapOptions.parsed(values),
            node=JoinOptions.parsed({name: values[name] for name in NODE_FIELDS}),
        )

    def command_for(self, file: Path, *, describes_run: bool) -> str:
        """Returns this command with `file` as its FILE, with or without the flags of the run."""
        words = self.flags if describes_run else self.other_flags
        return shlex.join(["p2pdiloco", "train", str(file), *words])

    @property
    def must_train_here(self) -> bool:
        """Whether the owner gave options for the learner, so that it must be able to start."""
        return bool(self.node.given)


def _deadline_of(text: str) -> Deadline:
    """Reads the value of `--until`, counted from now. Raises UserError."""
    now = time.time()
    try:
        due_at = read_instant(text, now, None)
    except UserError as error:
        raise UserError(f"--until: {error}") from error
    return Deadline(text="".join(text.lower().split()), set_at=now, due_at=due_at)
