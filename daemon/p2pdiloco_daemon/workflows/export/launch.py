"""Declares the child processes that write and upload an export.

An event loop could not cancel that work in a thread.
"""

from dataclasses import dataclass
from pathlib import Path
from types import NoneType
from typing import NamedTuple

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel
from p2pdiloco_daemon.status.whole_run import GeneralResult
from p2pdiloco_daemon.system.processes.call import ChildFunction
from p2pdiloco_daemon.system.progress import Count


@dataclass(frozen=True, slots=True)
class Repository:
    """A repository on the hub as `--push` names it, and whether it may be a public one."""

    name: str
    may_be_public: bool = False


def repository_of(push: str | None, allow_public: bool) -> Repository | None:
    """Reads the values of `--push` and `--allow-public`. Raises UserError for the second alone."""
    if push is None and allow_public:
        raise UserError("--allow-public is for --push; name the repository, or leave it out")
    return None if push is None else Repository(push, allow_public)


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteRequest:
    """Asks for an export of the run in `directory` to `folder`, with these facts on its card."""

    directory: Path
    folder: Path
    has_weights: bool
    """Whether the child's stdin is a `weights_file`. Otherwise, only the card is written anew."""
    gguf: str | None
    num_merges: int
    tokens: int
    evaluated: EvaluatedModel | None
    general: GeneralResult | None


class Written(NamedTuple):
    """What the user is told of an export."""

    warnings: tuple[str, ...] = ()
    hints: tuple[str, ...] = ()
    page_hints: tuple[str, ...] = ()
    """The same with absolute paths, since a page has no working directory."""


WRITE = ChildFunction("p2pdiloco_daemon.workflows.export.from_memory", WriteRequest, Count, Written)
PUSH = ChildFunction(
    "p2pdiloco_daemon.workflows.export.push", tuple[Path, Repository, int], NoneType, str
)
