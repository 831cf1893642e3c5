"""Git repositories that hold p2pdiloco, for tests of where an installation comes from."""

import os
import subprocess
from pathlib import Path


def git(folder: Path, *arguments: str | Path) -> str:
    """Runs git in the folder, without the settings of this machine or of a surrounding hook."""
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    author = ["-c", "user.name=Test", "-c", "user.email=test@localhost"]
    command = ["git", "-C", str(folder), *author, *map(str, arguments)]
    return subprocess.check_output(command, env=environment, text=True).strip()


def commit_all(folder: Path) -> str:
    """Commits all files of the folder, in a new repository if need be, and returns the commit."""
    git(folder, "init", "--quiet", "--initial-branch=main")
    git(folder, "add", ".")
    git(folder, "commit", "--quiet", "--allow-empty", "--message=A change")
    return git(folder, "rev-parse", "HEAD")
