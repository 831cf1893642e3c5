"""Checks that this Python suits a node."""

import platform
import sys
from dataclasses import dataclass
from importlib.metadata import version
from typing import Self

from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level


@dataclass(frozen=True, slots=True, kw_only=True)
class Interpreter:
    description: str
    is_translated: bool = False
    """Whether this is an Intel build that runs on Apple silicon."""
    path_encoding: str = "utf-8"

    @classmethod
    def this(cls) -> Self:
        """Describes the running interpreter."""
        system = platform.uname()
        return cls(
            description=f"{platform.python_version()} on {system.system} {system.machine} with "
            f"p2pdiloco {version('p2pdiloco')} ({sys.executable})",
            is_translated=system.machine == "x86_64" and "RELEASE_ARM64" in system.version,
            path_encoding=sys.getfilesystemencoding(),
        )


def python_finding(python: Interpreter) -> Finding:
    if python.is_translated:
        text = f"{python.description} is an Intel build, which is slow here and cannot use the GPU"
        return Finding("python", Level.WARNING, text, "install p2pdiloco with a Python for arm64")
    if python.path_encoding != "utf-8":
        text = f"{python.description} reads paths as {python.path_encoding}, not as UTF-8"
        advice = "set PYTHONUTF8=1 or LANG=C.UTF-8, or keep to ASCII in paths"
        return Finding("python", Level.WARNING, text, advice)
    return Finding("python", Level.OK, python.description)
