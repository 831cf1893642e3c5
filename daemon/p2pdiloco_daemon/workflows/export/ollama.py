"""Asks Ollama about its models, and imports an export into it, by running the `ollama` command.

That command finds the server, also where OLLAMA_HOST names another than the usual one.

`ollama create` silently deletes a model that has the new one's name. Every import therefore goes
through `import_model`, also that of a command which is printed for the user.
"""

import asyncio
import re
import shlex
from pathlib import Path
from subprocess import DEVNULL, PIPE

from p2pdiloco.errors import UserError
from p2pdiloco.export.ollama_rules import full_name, name_for_earlier
from p2pdiloco_daemon.system.gguf_converter import time_limit_s
from p2pdiloco_daemon.system.terminal import say

ANSWER_S = 60.0
"""The time limit of a command that moves no weights. On a Mac, it may first start the server."""

MODELFILE = "Modelfile"

_TERMINAL_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class OllamaFailed(UserError):
    """The `ollama` command is missing, has failed or has timed out. The message is the cause."""


async def require_ollama() -> None:
    """Raises UserError unless Ollama answers."""
    try:
        await _models()
    except OllamaFailed as error:
        raise UserError(f"Ollama must be installed and running: {error}") from error


async def import_model(name: str, modelfile: Path) -> None:
    """Creates the model `name`, and keeps a different model that has this name under another.

    The earlier model gets its second name first, so an interruption loses nothing. That takes no
    disk space. Raises OllamaFailed.
    """
    models = await _models()
    earlier_id = _id_of(name, models)
    namesakes = (each for each in models if models[each] == earlier_id)
    kept = next((each for each in namesakes if full_name(each) != full_name(name)), None)
    if earlier_id and kept is None:
        kept = name_for_earlier(name, earlier_id, models)
        await _output_of(["ollama", "cp", name, kept])
    timeout_s = await asyncio.to_thread(time_limit_s, modelfile.parent)
    await _output_of(["ollama", "create", name, "-f", str(modelfile)], timeout_s)
    if kept is None:
        return
    if await model_id(name) != earlier_id:
        say(f"Ollama's earlier model {name} is kept as {kept}")
    elif kept not in models:  # Only the import shows that it was this very model.
        await _output_of(["ollama", "rm", kept])


async def model_id(name: str) -> str | None:
    """Returns the ID of Ollama's model of this name, or None if it has no such model."""
    return _id_of(name, await _models())


async def server_release() -> str | None:
    """Returns the release of Ollama's server, or None if it names none, as a custom build may."""
    said = await _output_of(["ollama", "--version"])
    found = re.search(r"ollama version is (\d+\.\d+\.\d+)", said)
    return found[1] if found and found[1] != "0.0.0" else None


def import_command(name: str, source: Path) -> list[str]:
    """Returns the command that does `import_model` for a Modelfile, or for its folder."""
    return ["p2pdiloco", "ollama", name, str(source.absolute())]


def run_command(name: str) -> list[str]:
    return ["ollama", "run", name]


def in_shell(*commands: list[str]) -> str:
    """Returns a line for a shell that runs the commands one after another."""
    return " && ".join(map(shlex.join, commands))


async def _models() -> dict[str, str]:
    """Returns the ID of each of Ollama's models, by its name. Equal models have the same ID."""
    table = await _output_of(["ollama", "list"])
    return {row[0]: row[1] for row in map(str.split, table.splitlines()[1:]) if len(row) > 1}


def _id_of(name: str, models: dict[str, str]) -> str | None:
    return next((models[each] for each in models if full_name(each) == full_name(name)), None)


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
