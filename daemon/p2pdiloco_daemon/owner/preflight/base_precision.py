"""Decides whether common GPUs are better off if an RL run holds its base in 4 bits.

All members must hold the base alike, so the smallest card decides. Quantizing makes the model a
little worse and rules out vLLM, so it has to earn its place.
"""

from collections.abc import Sequence

from p2pdiloco.models.memory.ladder import could_load_in_4bit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.machines import CARDS_GIB, Admission, who_can_join

USEFUL_ROWS = 8
"""A card that generates this many trajectories at once needs no more: it takes a whole group."""
ROWS_GAIN_MIN = 1.5
"""The factor by which 4 bits must raise a card's rows. A small model gains less than that, and
loses most by being quantized."""


def machines_in_4bit(spec: RunSpec) -> list[Admission]:
    """Returns who could join the run with `rl.load_in_4bit`, or nothing if that is no better."""
    if not (spec.rl and could_load_in_4bit(spec)):
        return []
    rl = spec.rl.model_copy(update={"load_in_4bit": True})
    quantized = who_can_join(spec.model_copy(update={"rl": rl}), download_bytes=0)
    return quantized if is_better(quantized, who_can_join(spec, download_bytes=0)) else []


def is_better(quantized: Sequence[Admission], plain: Sequence[Admission]) -> bool:
    """Compares two results of `who_can_join`, by the smallest card if that joins at all."""
    if plain[0].precision:
        num_rows = plain[0].num_rows
        return num_rows < USEFUL_ROWS and quantized[0].num_rows >= ROWS_GAIN_MIN * num_rows
    return _num_joining_cards(quantized) > _num_joining_cards(plain)


def _num_joining_cards(machines: Sequence[Admission]) -> int:
    return sum(card.precision is not None for card in machines[: len(CARDS_GIB)])
