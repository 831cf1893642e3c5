"""Asks Ollama about its models, and imports an export into it, by running the `ollama` command.

That command finds the server, also where OLLAMA_HOST names another than the usual one.
"""

import asyncio
import re
import shlex
from pathlib import Path
from subprocess import DEVNULL, PIPE

from p2pdiloco.errors import UserError
from p2pdiloco.export.ollama_rules import full_name
from p2pdiloco_daemon.system.gguf_converter import time_limit_s

ANSWER_S = 60.0
"""The time limit of a command that moves no weights. On a Mac, it may first start the server."""

_TERMINAL_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class OllamaFailed(UserError):
    """The `ollama` command is missing, has failed or has timed out. The message is the cause."""


async def require_ollama(name: str) -> str | None:
    """Returns `model_id(name)` ahead of an import. Raises UserError if Ollama does not answer."""
    try:
        return await model_id(name)
    except OllamaFailed as error:
        raise UserError(f"--ollama needs Ollama installed and running: {error}") from error


async def model_id(name: str) -> str | None:
    """Returns the ID of Ollama's model of this name, or None if it has no such model."""
    table = await _output_of(["ollama", "list"])
    rows = [row for row in map(str.split, table.splitlines()[1:]) if len(row) > 1]
    return next((row[1] for row in rows if full_name(row[0]) == full_name(name)), None)


async def server_release() -> str | None:
    """Returns the release of Ollama's server, or None if it names none, as a custom build may."""
    said = await _output_of(["ollama", "--version"])
    found = re.search(r"ollama version is (\d+\.\d+\.\d+)", said)
    return found[1] if found and found[1] != "0.0.0" else None


async def create_model(name: str, directory: Path) -> None:
    """Creates the model `name` from the export's Modelfile, in place of any with that name."""
    timeout_s = await asyncio.to_thread(time_limit_s, directory)
    await _output_of(create_command(name, directory), timeout_s)


async def copy_model(name: str, new_name: str) -> None:
    """Gives a model a further name, which takes no disk space."""
    await _output_of(["ollama", "cp", name, new_name])


async def remove_model(name: str) -> None:
    await _output_of(["ollama", "rm", name])


def create_command(name: str, directory: Path) -> list[str]:
    return ["ollama", "create", name, "-f", str(directory.absolute() / "Modelfile")]


def run_command(name: str) -> list[str]:
    return ["ollama", "run", name]


def in_shell(*commands: list[str]) -> str:
    """Returns a line for a shell that runs the commands one after another."""
    return " && ".join(map(shlex.join, commands))


async def _output_of(command: list[str], timeout_s: float = ANSWER_S) -> str:
    """Runs the command, and returns what it has printed. Raises OllamaFailed."""
    try:
        child = await asyncio.create_subprocess_exec(
            *command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE
        )
    except FileNotFoundError:
        raise OllamaFailed("`ollama` is not on the PATH") from None
    except OSError as error:
        raise OllamaFailed(str(error)) from error
    try:
        async with asyncio.timeout(timeout_s):
            output, errors = await child.communicate()
    except TimeoutError:
        raise OllamaFailed(f"`ollama {command[1]}` has taken over {timeout_s:.0f} s") from None
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()
    if child.returncode:
        lines = _TERMINAL_ESCAPE.sub("", errors.decode(errors="replace")).strip().splitlines()
        cause = lines[-1].removeprefix("Error: ") if lines else f"status {child.returncode}"
        raise OllamaFailed(cause)
    return output.decode(errors="replace")
