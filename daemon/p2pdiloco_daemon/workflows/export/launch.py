"""Declares `push` as a child process, because an event loop could not cancel it in a thread."""

from dataclasses import dataclass
from pathlib import Path
from types import NoneType

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.system.processes.call import ChildFunction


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


PUSH = ChildFunction(
    "p2pdiloco_daemon.workflows.export.push", tuple[Path, Repository, int], NoneType, str
)
