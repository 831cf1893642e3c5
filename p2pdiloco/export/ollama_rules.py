"""Says which model names Ollama takes, and which of its releases run an architecture."""

import re
from collections.abc import Iterable
from itertools import chain, count

from p2pdiloco.errors import UserError
from p2pdiloco.export.gguf_types import ARCHITECTURES

_NAME = re.compile(
    r"""
    (?:(?:(?P<host>\w[\w.-]{0,349})/)?(?P<namespace>\w[\w-]{0,79})/)?
    (?P<model>\w[\w.-]{0,79})
    (?::(?P<tag>\w[\w.-]{0,79}))?
    """,
    re.ASCII | re.VERBOSE,
)
_DEFAULT_PARTS = {"host": "registry.ollama.ai", "namespace": "library", "tag": "latest"}
_SOURCE_TAG = re.compile(r":(local|([^:]*-)?cloud)$", re.IGNORECASE)

_FIRST_RELEASES = {
    "gemma3_text": "0.6.0",
    "qwen3": "0.6.6",
    "qwen3_moe": "0.6.6",
    "gpt_oss": "0.11.0",
    "ministral3": "0.13.0",
    "qwen3_5_text": "0.17.0",
    "qwen3_5_moe_text": "0.17.0",
    "gemma4_text": "0.20.0",
}
"""For recent types of text models, a release of Ollama before which none knows that type."""

_TRIED = {
    *ARCHITECTURES,
    *("qwen3_5_text", "gemma2", "gemma4_text", "phi3", "ministral3", "lfm2"),
    *("granitemoehybrid", "gpt_oss"),
}
"""The types of text models whose exports the benchmarks have run in Ollama."""


def require_valid_name(name: str) -> None:
    """Raises UserError unless Ollama can create a model of this name, and then run it."""
    if not _NAME.fullmatch(name):
        raise UserError(
            f"Ollama takes a name such as my-model or ada/tuned:v2, not {name!r:.80}. Each part "
            "has up to 80 letters, digits, underscores and dashes, and the last two may have dots"
        )
    if _SOURCE_TAG.search(name):
        raise UserError(
            f"`ollama run` reads the tag of {name} as the place where a model runs, and would not "
            "find this one; choose another tag, such as v2"
        )


def full_name(name: str) -> str:
    """Returns a spelling in which all names of the same model are equal."""
    found = _NAME.fullmatch(name.lower())
    if found is None:  # Ollama also lists models from hosts with a port.
        return name.lower()
    parts = _DEFAULT_PARTS | {key: part for key, part in found.groupdict().items() if part}
    return "{host}/{namespace}/{model}:{tag}".format_map(parts)


def name_for_earlier(
    name: str, model_id: str, taken: Iterable[str], run_names: Iterable[str] = ()
) -> str:
    """Returns a free name under which to keep the model with this ID when another takes `name`.

    Its tag is the first of `run_names`, the names of the model's run, that will do.
    """
    model = name.partition(":")[0]
    by_id = f"{model}:earlier-{model_id}"
    by_run = (f"{model}:{each}" for each in run_names)
    usable = (each for each in by_run if _NAME.fullmatch(each) and not _SOURCE_TAG.search(each))
    names = chain(usable, [by_id], (f"{by_id}-{number}" for number in count(2)))
    full_names = set(map(full_name, [*taken, model]))
    return next(each for each in names if full_name(each) not in full_names)


def require_release(model_type: str, release: str) -> None:
    """Raises UserError if a release of Ollama, such as "0.24.0", is too old for the text model."""
    first = _FIRST_RELEASES.get(model_type)
    if first and _numbers_of(release) < _numbers_of(first):
        raise UserError(
            f"Ollama {release} cannot run the architecture {model_type}, which needs "
            f"{first} or later; update Ollama, or leave out --ollama"
        )


def is_tried(model_type: str) -> bool:
    """Returns whether an export of this type of text model is known to have run in Ollama."""
    return model_type in _TRIED


def _numbers_of(release: str) -> list[int]:
    return [int(part) for part in release.split(".")]
