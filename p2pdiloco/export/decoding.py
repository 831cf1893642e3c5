"""Reads from a model's generation config how its tokens are chosen.

`sample`, the API and the GGUF export all follow that, unless the user gives a temperature.
"""

from dataclasses import dataclass
from typing import Protocol

TOP_K_OF_TRANSFORMERS = 50
"""The `top_k` with which transformers samples if the config has none."""


class GenerationSettings(Protocol):
    """The part of transformers' `GenerationConfig` that is read here. None means not set."""

    do_sample: bool | None
    temperature: float | None
    top_k: int | None
    top_p: float | None


@dataclass(frozen=True, slots=True)
class Decoding:
    """The settings that every program which runs a model supports."""

    temperature: float
    """0 always takes the likeliest token."""
    top_k: int = 0
    """0 keeps all tokens."""
    top_p: float = 1.0


GREEDY = Decoding(temperature=0.0)


def decoding_of(settings: GenerationSettings) -> Decoding | None:
    """Returns the decoding that the config asks for, or None if it leaves that to the program."""
    if settings.do_sample is False or settings.temperature == 0:
        return GREEDY
    if not (settings.do_sample or settings.temperature or settings.top_k or settings.top_p):
        return None
    top_k = TOP_K_OF_TRANSFORMERS if settings.top_k is None else settings.top_k
    return Decoding(
        float(settings.temperature or 1), max(0, int(top_k)), float(settings.top_p or 1)
    )
