"""Recognizes Ollama's names and GGUF repositories, which hold models that cannot be trained.

It imports no torch, so that a command can object at once. As in `checkpoint.py`, each objection is
the rest of a sentence that begins with the model's name.
"""

import re
from collections.abc import Collection
from urllib.parse import quote

ORIGINAL = "name the checkpoint that it was made from (on the hub, its base model)"
IS_GGUF = f"is in GGUF, the format of llama.cpp and Ollama, which cannot be trained; {ORIGINAL}"

_NAME = r"\w[\w.-]*"
_ON_HUB = re.compile(rf"(https?://)?(huggingface|hf)\.co/(?P<repository>{_NAME}/{_NAME}):{_NAME}")
_OF_OLLAMA = re.compile(
    rf"(?P<site>ollama(://|\s+(run|pull)\s+)|(https?://)?(registry\.)?ollama\.(com|ai)/)?"
    rf"({_NAME}/){{0,2}}(?P<model>{_NAME})(:(?P<tag>{_NAME}))?/?"
)
_SIZE = re.compile(r"\b\d+(\.\d+)?[bm]\b", re.IGNORECASE)
_OLLAMAS_NAME = "Ollama's name for a GGUF file, which cannot be trained"


def objection_to_name(name: str) -> str | None:
    """Objects to a name that has Ollama's tag or address. It must not be that of a folder."""
    on_hub = _ON_HUB.fullmatch(name.strip())
    if on_hub:
        return (
            f"is {_OLLAMAS_NAME}; name the checkpoint that it was made from, which "
            f"https://huggingface.co/{on_hub['repository']} shows as its base model"
        )
    match = _OF_OLLAMA.fullmatch(name.strip())
    if not (match and (match["tag"] or match["site"])):
        return None
    return f"is {_OLLAMAS_NAME}; {_advice(match['model'], match['tag'] or '')}"


def hint_for_missing(name: str) -> str | None:
    """Returns a further sentence for a model that was not found, if its name has no owner.

    Such a name may be Ollama's, but it may also be that of a folder, or of an old model on the hub.
    """
    if not re.fullmatch(_NAME, name):
        return None
    return f"If {name} is {_OLLAMAS_NAME}, {_advice(name, '')}"


def has_only_gguf(files: Collection[str]) -> bool:
    """Returns whether a folder or repository has weights in GGUF, and none in safetensors."""
    endings = {name.rpartition(".")[2] for name in files}
    return "gguf" in endings and "safetensors" not in endings


def _advice(model: str, tag: str) -> str:
    """Says what to name instead, with the address of a search for the model and its size."""
    size = _SIZE.search(tag)
    words = re.findall(r"\d+(?:\.\d+)*[bm]?\b|\d+|[a-z]+", model.lower().replace("gguf", ""))
    if size:
        words.append(size[0])
    return (
        "name the checkpoint that it was made from, as OWNER/MODEL on the Hugging Face hub. Look "
        "for the maker's own instruct model, without GGUF in its name, at "
        f"https://huggingface.co/models?search={quote(' '.join(words))}"
    )
