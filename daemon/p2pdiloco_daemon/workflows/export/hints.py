"""Tells what kind of model an export's folder holds, what it needs, and how to try it."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from p2pdiloco.export.gguf_types import GGUF_TYPES
from p2pdiloco.spec.files import PICTURE_RECORD_FILE
from p2pdiloco_daemon.workflows.export.ollama import MODELFILE, import_command, in_shell

REQUANTIZED_BITS_MIN = 8
"""A file with fewer bits is no source for llama-quantize, which would round its weights twice."""


def hints_for(
    directory: Path, *, is_adapter: bool = False, is_state_dict: bool = False
) -> Iterator[str]:
    """Yields the lines that follow an export.

    `is_state_dict` means that only a member's own script can build the model.
    """
    yield from _what_it_needs(directory)
    weights = next(directory.absolute().glob("*.gguf"), None)
    if weights:
        yield _how_to_serve(weights)
    elif is_state_dict and is_adapter:
        yield f"load it: peft.PeftModel.from_pretrained(base_model, {str(directory)!r})"
    elif is_state_dict:
        path = str(directory / "model.safetensors")
        yield f"load it: model.load_state_dict(safetensors.torch.load_file({path!r}))"
    elif classifies_images(directory):
        yield from _how_to_classify(directory, is_adapter)
    elif (directory / PICTURE_RECORD_FILE).exists():
        yield _how_to_show_a_picture(directory)
    else:
        yield f"try it: {_sample_command(directory)}"


def how_to_import(weights: Path, kind: str) -> Iterator[str]:
    """Yields the command that gives a GGUF file to Ollama, and those that first make it smaller.

    They do not use Ollama's own quantizer, since its newer releases refuse GGUF files.
    """
    from p2pdiloco.export.modelfile import FOUR_BITS, in_four_bits

    yield f"for Ollama: {in_shell(import_command(weights.stem, weights.parent))}"
    if GGUF_TYPES[kind].bits < REQUANTIZED_BITS_MIN:
        return
    small, modelfile = in_four_bits(weights)
    flags = [] if kind == "f16" else ["--allow-requantize"]
    quantize = ["llama-quantize", *flags, str(weights), str(small), FOUR_BITS]
    yield f"for 4-bit: {in_shell(quantize, import_command(small.stem, modelfile))}"


def how_far(num_merges: int, tokens: int | None) -> str:
    """Returns the words that say how much training is in an exported model."""
    if num_merges:
        return f"after {num_merges} merges"
    return "as it was before the update" if tokens else "but nothing has been merged yet"


def classifies_images(directory: Path) -> bool:
    """Returns whether the export is an image classifier.

    A classifier has an image processor, and either a classifier's config or no tokenizer.
    """
    if not (directory / "preprocessor_config.json").exists():
        return False
    config = directory / "config.json"
    is_classifier = config.is_file() and b"ForImageClassification" in config.read_bytes()
    return is_classifier or not (directory / "tokenizer_config.json").exists()


def _what_it_needs(directory: Path) -> Iterator[str]:
    """Points out the system message and the base model, if the export contains them."""
    # Imported late, because transformers takes seconds and mistakes should be reported at once.
    from p2pdiloco.export.conventions import SYSTEM_FILE
    from p2pdiloco.models.earlier import BASE_FOLDER

    system = directory / SYSTEM_FILE
    if system.exists():
        yield (
            f"it was trained with the system message in {system}; its chat template gives that "
            "to every chat without one"
        )
    base = directory / BASE_FOLDER
    if base.exists():
        yield (
            f"its base is not on the hub, so it is in {base}, where `sample` finds it. On another "
            "machine, peft needs that path as base_model_name_or_path in adapter_config.json"
        )


def _how_to_serve(weights: Path) -> str:
    """Gives the command with which llama.cpp runs a GGUF file, in its Modelfile's context.

    Without that, llama.cpp would make room for the longest context that the model has.
    """
    modelfile = weights.with_name(MODELFILE).read_text(encoding="utf-8")
    contexts = re.findall(r"^PARAMETER num_ctx (\d+)$", modelfile, re.MULTILINE)
    flags = ["-c", contexts[-1]] if contexts else []
    return f"try it: {shlex.join(['llama-cli', '-m', str(weights), *flags])}"


def _how_to_classify(directory: Path, is_adapter: bool) -> Iterator[str]:
    if is_adapter:
        yield (
            "load it with peft, on the base with this config.json; docs/how-to/vision.md shows how"
        )
        return
    yield _how_to_show_a_picture(directory)
    yield f'or in Python: transformers.pipeline("image-classification", model={str(directory)!r})'


def _how_to_show_a_picture(directory: Path) -> str:
    return f"to try it, add --image and a picture's path to: {_sample_command(directory)}"


def _sample_command(directory: Path) -> str:
    path = str(directory.absolute() if str(directory).startswith("-") else directory)
    return shlex.join(["p2pdiloco", "sample", path])
