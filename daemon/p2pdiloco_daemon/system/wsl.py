"""Asks Windows for what Linux cannot see under WSL, where it runs in a virtual machine."""

import os
import platform
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path

ROOT = Path("/")
ANSWER_S = 3.0

MORE_MEMORY = (
    "give WSL more than its default of half the PC's memory: set `memory=` under `[wsl2]` in "
    "%UserProfile%\\.wslconfig, then run `wsl --shutdown`"
)

_DISTRIBUTIONS = r"HKCU\Software\Microsoft\Windows\CurrentVersion\Lxss"
_PROGRAM_FOLDERS = ("mnt/c/Windows/System32", "mnt/c/Windows/System32/WindowsPowerShell/v1.0")


def is_wsl() -> bool:
    return "microsoft" in platform.release().lower()


def program(name: str) -> str:
    """Returns the path of a Windows program, even in a service, whose PATH lacks such folders."""
    folders = [*os.get_exec_path(), *(str(ROOT / each) for each in _PROGRAM_FOLDERS)]
    return shutil.which(name, path=os.pathsep.join(folders)) or name


@cache
def host_drives() -> list[Path]:
    """Returns the mounted drives that hold a distribution's disk, or C: if Windows does not say."""
    listing = ask("reg.exe", "query", _DISTRIBUTIONS, "/s", "/v", "BasePath")
    letters = re.findall(r"\b([a-z]):\\", listing.lower()) or ["c"]
    drives = (ROOT / "mnt" / letter for letter in letters)
    return [drive for drive in drives if drive.is_mount()]


def ask(name: str, *arguments: str) -> str:
    """Runs a Windows program and returns its output, or "" if it is missing or slow.

    This blocks.
    """
    try:
        done = subprocess.run(
            [program(name), *arguments], input=b"", capture_output=True, timeout=ANSWER_S
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return done.stdout.decode(errors="replace").strip()
