"""Takes a run's model into this machine's Ollama, by the same rules for every command.

`choose_type` picks the GGUF type (the quantization) that fits the graphics card, and
`deliver_to_ollama` imports the file. A child process finds the size of the card's memory, because
the process of `train` must not initialize a GPU's driver.
"""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path
from types import NoneType

from pydantic import BaseModel
from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco.export import ollama_rules
from p2pdiloco.export.ollama_fit import OllamaNeeds, best_fit, needs_of
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.terminal import say, warn
from p2pdiloco_daemon.workflows.export import ollama

CARD_S = 300.0
"""The time limit for finding the card, which includes importing torch from a cold disk."""


async def deliver_to_ollama(
    name: str, modelfile: Path, retry: list[str] | None = None, peer: Path | None = None
) -> str:
    """Imports a GGUF export, and returns the line that says how to run it. Raises UserError.

    `retry` is the command for another attempt, if the export's folder will be gone by then. `peer`
    is the directory that the export was written from, which `--dir` may have put anywhere.
    """
    source = modelfile.parent if modelfile.name == ollama.MODELFILE else modelfile
    again = retry or ollama.import_command(name, source)
    say(f"giving the model to Ollama as {name} ...", file=sys.stderr)
    try:
        return await ollama.import_model(name, modelfile, again, peer)
    except ollama.OllamaFailed as error:
        run = await asyncio.to_thread(ollama.run_command, name)
        kept = "" if retry else f", but its files are in {modelfile.parent}"
        raise UserError(
            f"Ollama has not taken the model ({error}){kept}\n"
            f"once that is mended, this finishes the job: {ollama.in_shell(again, run)}"
        ) from error


async def choose_type(
    spec: RunSpec, name: str, given: str | None, forkserver: Forkserver | None = None
) -> OllamaNeeds:
    """Returns the needs of the type that is given or fits the card best, and says which and why."""
    card_bytes = await _card_bytes(forkserver)
    needs = needs_of(spec, given) if given else best_fit(spec, card_bytes)
    choice = describe_choice(needs, card_bytes, is_given=bool(given))
    say(f"Ollama will get the model as {name}, {choice}", file=sys.stderr)
    if card_bytes and not needs.fits(card_bytes):
        warn("the model will not fit the card, so Ollama will run a part of it more slowly")
    return needs


def describe_choice(needs: OllamaNeeds, card_bytes: int | None, *, is_given: bool) -> str:
    """Says which type the file has and why, with the figures behind that."""
    if is_given:
        reason = "as --gguf says"
    elif needs.fits(card_bytes):
        reason = "the best type that fits the card"
    elif card_bytes:
        reason = "a small type that is still accurate, since none fits the card"
    else:
        reason = "a small type that suits a CPU, since no graphics card was found"
    figures = f"a file of about {decimal(needs.file_bytes)}"
    context = f"a context of {needs.context_tokens:,} tokens"
    if card_bytes is None:
        return f"in {needs.kind} ({reason}): {figures}, with {context}"
    in_host = f" less {decimal(needs.host_bytes)} that stay in RAM" if needs.host_bytes else ""
    return (
        f"in {needs.kind} ({reason}): {figures}{in_host}, {decimal(needs.cache_bytes)} for "
        f"{context} and {decimal(needs.overhead_bytes)} of overhead take "
        f"{decimal(needs.total_bytes)}, and the card has {decimal(card_bytes)}"
    )


async def require_architecture(spec: RunSpec) -> None:
    """Raises UserError if this Ollama is too old for the model, and warns if nobody can tell."""
    model_type = config_sizes(spec).model_type
    release = None
    with suppress(ollama.OllamaFailed):  # `require_ollama` has reported that.
        release = await ollama.server_release()
    if release:
        ollama_rules.require_release(model_type, release)
    if model_type and not ollama_rules.is_tried(model_type):
        warn(
            f"the architecture {model_type} has not been tried in Ollama. If Ollama cannot load "
            "the model, update it, or give the GGUF file to llama.cpp"
        )


class Card(BaseModel, frozen=True):
    total_bytes: int | None
    """The memory of the largest card, or None if torch sees none."""


FIND_CARD = ChildFunction(
    "p2pdiloco_daemon.workflows.export.ollama_delivery", NoneType, NoneType, Card
)


async def _card_bytes(forkserver: Forkserver | None) -> int | None:
    """Returns the memory of the card, or None if there is none or it does not answer."""
    finding = call_in_child(FIND_CARD, None, Timeouts(total_s=CARD_S), forkserver=forkserver)
    try:
        return (await finding).total_bytes
    except ChildFailed as error:
        warn(f"the graphics card could not be asked for its size: {error}")
        return None


def _largest_card() -> Card:
    """Looks at the GPUs of NVIDIA, AMD and Apple, which Ollama uses whatever `--device` says.

    All of a card's memory counts, since the training will have left it by then.
    """
    import torch  # imported late: torch takes seconds

    from p2pdiloco_daemon.training.learner.device import count_gpus

    sizes = [torch.cuda.get_device_properties(index).total_memory for index in range(count_gpus())]
    if torch.mps.is_available():
        sizes.append(torch.mps.recommended_max_memory())
    return Card(total_bytes=max(sizes, default=None))


if __name__ == "__main__":
    serve(FIND_CARD, lambda *_: _largest_card())
