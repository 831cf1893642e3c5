"""Asks Ollama about its models, and imports an export into it, by running the `ollama` command.

That command finds the server, also where OLLAMA_HOST names another than the usual one.

`ollama create` silently deletes a model that has the new one's name. Every import therefore goes
through `import_model`, also that of a command which is printed for the user. It ends with
the proof that Ollama loads the model, and prompts it as it was trained.
"""

import asyncio
import re
import shlex
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from subprocess import DEVNULL, PIPE

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.export.expected_prompts import PROMPTS_FILE, ExpectedPrompts, digest_of
from p2pdiloco.export.ollama_rules import full_name, name_for_earlier
from p2pdiloco_bootstrap.children import stop_process
from p2pdiloco_daemon.storage.exports import Export, known_exports, note_export
from p2pdiloco_daemon.storage.files import disk_access, read_json
from p2pdiloco_daemon.system import wsl
from p2pdiloco_daemon.system.gguf_converter import time_limit_s
from p2pdiloco_daemon.system.terminal import say

ANSWER_S = 60.0
"""The time limit of a command that moves no weights. On a Mac, it may first start the server."""

MODELFILE = "Modelfile"

_WINDOWS_PROGRAM = "ollama.exe"

_TERMINAL_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class OllamaFailed(UserError):
    """The `ollama` command is missing, has failed or has timed out. The message is the cause."""


class ProofFailed(UserError):
    """Ollama has the model, but cannot load it or prompts it otherwise than the training did."""


async def require_ollama() -> None:
    """Raises UserError unless Ollama answers."""
    try:
        await _models()
    except OllamaFailed as error:
        raise UserError(f"Ollama must be installed and running: {error}") from error


async def import_model(
    name: str, modelfile: Path, retry: list[str], peer: Path | None = None
) -> str:
    """Gives Ollama the model, proves that it works there, and returns the line that tells so.

    Raises OllamaFailed if Ollama has not taken the model, and ProofFailed if it has. `retry` is
    the command for another attempt. `peer` is the directory that the export was written from.
    """
    models = await _models()
    exports = await asyncio.to_thread(known_exports, *([peer] if peer else []))
    timeout_s = await asyncio.to_thread(time_limit_s, modelfile.parent)
    await _create(name, modelfile, models, exports, timeout_s)
    try:
        await _load(name, retry, timeout_s)
        why_not = await _compare_prompts(name, modelfile, timeout_s)
    finally:
        # The model is unloaded again. The training may still hold a part of the GPU, and Ollama
        # would not move the model there later.
        with suppress(OllamaFailed):
            await _output_of(["stop", name])
    if why_not:
        say(f"Ollama loads the model; its prompts are not compared with ours, since {why_not}")
    else:
        say("Ollama loads the model, and prompts it as it was trained")
    return f"it is in Ollama: {in_shell(await asyncio.to_thread(run_command, name))}"


async def model_id(name: str) -> str | None:
    """Returns the ID of Ollama's model of this name, or None if it has no such model."""
    return _id_of(name, await _models())


async def names_by_id() -> dict[str, str]:
    """Returns a name for each of Ollama's models, by its ID. Raises OllamaFailed."""
    return {each_id: name for name, each_id in (await _models()).items()}


async def server_release() -> str | None:
    """Returns the release of Ollama's server, or None if it names none, as a custom build may."""
    said = await _output_of(["--version"])
    found = re.search(r"ollama version is (\d+\.\d+\.\d+)", said)
    return found[1] if found and found[1] != "0.0.0" else None


def import_command(name: str, source: Path) -> list[str]:
    """Returns the command that does `import_model` for a Modelfile, or for its folder."""
    return ["p2pdiloco", "ollama", name, str(source.absolute())]


def run_command(name: str) -> list[str]:
    """Returns the command with which the user talks to the model. This blocks."""
    return [_program(), "run", name]


def windows_program() -> Path | None:
    """Returns the path of Windows' Ollama, if this is WSL and has none of its own. This blocks."""
    found = wsl.is_wsl() and not shutil.which("ollama") and shutil.which(_WINDOWS_PROGRAM)
    return Path(found) if found else None


def in_shell(*commands: list[str]) -> str:
    """Returns a line for a shell that runs the commands one after another."""
    return " && ".join(map(shlex.join, commands))


async def _create(
    name: str, modelfile: Path, models: dict[str, str], exports: list[Export], timeout_s: float
) -> None:
    """Creates the model `name`. If Ollama has a model of that name, it is kept under another.

    `models` has Ollama's IDs by name. The earlier model gets its second name first, unless it has
    one, so an interruption loses nothing. That takes no disk space. If the new model turns out to
    be the same, that name is removed again. `exports` say which runs the two models come from.
    Raises OllamaFailed.
    """
    earlier_id = _id_of(name, models)
    aliases = (each for each in models if models[each] == earlier_id)
    kept = next((each for each in aliases if full_name(each) != full_name(name)), None)
    earlier = next((each for each in exports if earlier_id and each.ollama_id == earlier_id), None)
    if earlier_id and kept is None:
        kept = name_for_earlier(name, earlier_id, models, earlier.run_names if earlier else ())
        await _output_of(["cp", name, kept])
    # WSL translates the working directory for a program of Windows, but no path in its arguments.
    await _output_of(["create", name, "-f", modelfile.name], timeout_s, modelfile.parent)
    new_id = await model_id(name)
    if kept and new_id != earlier_id:
        say(f"Ollama's earlier model {name} is kept as {kept}")
        await _note(earlier, kept, earlier_id)
    elif kept and kept not in models:  # The model is unchanged, so our copy is not needed.
        await _output_of(["rm", kept])
    folder = await asyncio.to_thread(modelfile.parent.resolve)
    await _note(next((each for each in exports if each.folder == folder), None), name, new_id)


async def _note(export: Export | None, name: str, ollama_id: str | None) -> None:
    """Notes that Ollama has the model of this export under `name`, if it is of a known run."""
    if export and ollama_id:
        in_ollama = replace(export, place=name, ollama_id=ollama_id, stamps={})
        await asyncio.to_thread(note_export, in_ollama)


async def _load(name: str, retry: list[str], timeout_s: float) -> None:
    """Makes Ollama load the model, which an empty prompt does. Raises ProofFailed."""
    try:
        await _output_of(["run", name, ""], timeout_s)
    except OllamaFailed as error:
        raise ProofFailed(
            f"Ollama has the model as {name}, but cannot load it ({error}); if it is short of "
            "memory, close other programs, and otherwise update Ollama. Then try again with: "
            f"{in_shell(retry)}"
        ) from error


async def _compare_prompts(name: str, modelfile: Path, timeout_s: float) -> str | None:
    """Raises ProofFailed if a prompt differs. Returns why they cannot be compared, or else None."""
    # Imported late, because the command line imports this module and aiohttp is slow to import.
    from aiohttp import ClientError

    from p2pdiloco_daemon.workflows.export.ollama_api import render

    expected = await asyncio.to_thread(_expected_prompts, modelfile)
    if expected is None:
        return f"the Modelfile is edited, or has no {PROMPTS_FILE} beside it"
    if not expected.chats:
        return "it has no chat template"
    if await asyncio.to_thread(windows_program):
        return "WSL reaches Windows' Ollama only through its command, which shows no prompts"
    for chat in expected.chats:
        try:
            reply = await render(name, chat.request, timeout_s)
        except (ClientError, TimeoutError, ValueError) as error:
            return f"its server cannot be asked for them ({one_line(error)})"
        if reply.error:
            fault = f"refuses {chat.kind}, which the model has learnt"
            raise _wrongly_prompted(name, fault, f"  {reply.error}")
        if reply.rendering is None:
            return "this release of Ollama does not show them"
        difference = expected.difference(chat, reply.rendering.rendered_template)
        if difference:
            fault = f"writes {chat.kind} otherwise than the model has learnt it"
            raise _wrongly_prompted(name, fault, difference)
    return None


def _expected_prompts(modelfile: Path) -> ExpectedPrompts | None:
    """Returns the prompts that the export has recorded for this very Modelfile. This blocks."""
    expected = read_json(modelfile.with_name(PROMPTS_FILE), ExpectedPrompts)
    with disk_access(modelfile):
        digest = digest_of(modelfile.read_bytes().decode(errors="replace"))
    return expected if expected and expected.modelfile_digest == digest else None


def _wrongly_prompted(name: str, fault: str, details: str) -> ProofFailed:
    return ProofFailed(
        f"Ollama {fault}:\n{details}\nthe model stays in Ollama as {name}, but may answer worse "
        "there; llama.cpp runs the GGUF file with the chat template itself"
    )


def _program() -> str:
    return _WINDOWS_PROGRAM if windows_program() else "ollama"


async def _models() -> dict[str, str]:
    """Returns the ID of each of Ollama's models, by its name. Equal models have the same ID."""
    table = await _output_of(["list"])
    return {row[0]: row[1] for row in map(str.split, table.splitlines()[1:]) if len(row) > 1}


def _id_of(name: str, models: dict[str, str]) -> str | None:
    return next((models[each] for each in models if full_name(each) == full_name(name)), None)


async def _output_of(
    arguments: list[str], timeout_s: float = ANSWER_S, folder: Path | None = None
) -> str:
    """Runs Ollama's command in `folder`, and returns what it has printed. Raises OllamaFailed."""
    program = await asyncio.to_thread(_program)
    try:
        child = await asyncio.create_subprocess_exec(
            program, *arguments, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, cwd=folder
        )
    except FileNotFoundError:
        raise OllamaFailed("`ollama` is not on the PATH") from None
    except OSError as error:
        raise OllamaFailed(str(error)) from error
    try:
        async with asyncio.timeout(timeout_s):
            output, errors = await child.communicate()
    except TimeoutError:
        raise OllamaFailed(f"`{program} {arguments[0]}` took over {timeout_s:.0f} s") from None
    finally:
        await stop_process(child, grace_s=0)
    if child.returncode:
        lines = _TERMINAL_ESCAPE.sub("", errors.decode(errors="replace")).strip().splitlines()
        cause = lines[-1].removeprefix("Error: ") if lines else f"status {child.returncode}"
        raise OllamaFailed(cause)
    return output.decode(errors="replace")
