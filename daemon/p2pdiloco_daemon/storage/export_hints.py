"""Writes the `export` commands that messages and pages suggest."""

import shlex
from contextlib import suppress
from functools import cache
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.directories import data_directory
from p2pdiloco_daemon.storage.local_runs import ID_DIGITS, run_of


def export_command(directory: Path, run_id: str = "", *, is_owner: bool = False) -> str:
    """Returns the command that writes the model of the peer in `directory` to a folder."""
    return shlex.join(["p2pdiloco", "export", "model", *_source(directory, run_id, is_owner)])


def ollama_command(directory: Path, run_id: str, name: str, *, is_owner: bool = False) -> list[str]:
    """Returns the command that puts that model into Ollama under this name."""
    return ["p2pdiloco", "export", *_source(directory, run_id, is_owner), "--ollama", name]


@cache
def run_label(directory: Path, run_id: str) -> str:
    """Returns the name under which `runs` lists the run. The first call for a run blocks."""
    run = run_of(directory)
    return run.label if run.id == run_id else run_id[:ID_DIGITS]


def _source(directory: Path, run_id: str, is_owner: bool) -> list[str]:
    """Names the run, unless `--run` would not find the peer, as after `join --dir`."""
    with suppress(UserError):  # This user has no data directory.
        if run_id and (is_owner or directory.absolute().parent == data_directory() / "nodes"):
            return ["--run", run_label(directory, run_id)]
    return ["--from", str(directory.absolute())]
