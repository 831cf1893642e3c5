"""Imports an export into Ollama by running the `ollama` command. All calls block."""

import re
import shlex
import subprocess
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.system.gguf_converter import time_limit_s

ANSWER_S = 60.0

_TERMINAL_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


def require_ollama(name: str) -> None:
    """Checks before the export that the name is valid and Ollama runs, or raises UserError."""
    if not re.fullmatch(r"\w[\w.-]*(/\w[\w.-]*){0,2}(:\w[\w.-]*)?", name, re.ASCII):
        raise UserError(f"--ollama takes a name such as my-model or ada/tuned:v2, not {name!r:.80}")
    failure = _failure_of(["ollama", "list"], ANSWER_S)
    if failure:
        raise UserError(f"--ollama needs Ollama installed and running: {failure}")


def create_model(name: str, directory: Path) -> None:
    """Creates the Ollama model `name` from the export's Modelfile, or raises UserError."""
    command = ["ollama", "create", name, "-f", str(directory.absolute() / "Modelfile")]
    failure = _failure_of(command, time_limit_s(directory))
    if failure:
        raise UserError(
            f"{directory} is written, but Ollama could not import it ({failure}); update Ollama, "
            f"and try again with: {shlex.join(command)}"
        )


def _failure_of(command: list[str], timeout_s: float) -> str | None:
    """Runs the command, and returns the last line of its error, or None if it succeeds."""
    try:
        done = subprocess.run(command, input=b"", capture_output=True, timeout=timeout_s)
    except FileNotFoundError:
        return "`ollama` is not on the PATH"
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    if done.returncode == 0:
        return None
    text = _TERMINAL_ESCAPE.sub("", done.stderr.decode(errors="replace"))
    lines = text.strip().splitlines()
    return lines[-1] if lines else f"status {done.returncode}"
