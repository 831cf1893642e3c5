"""Declares `push` as a child process, because an event loop could not cancel it in a thread."""

from pathlib import Path
from types import NoneType

from p2pdiloco_daemon.system.processes.call import ChildFunction

PUSH = ChildFunction("p2pdiloco_daemon.workflows.export.push", tuple[Path, str, int], NoneType, str)
