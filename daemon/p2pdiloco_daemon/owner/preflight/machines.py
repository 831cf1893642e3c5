"""Tells which common machines can join a run, by the estimates and the plan that `join` uses.

`who_can_join` returns an `Admission` for each of `CARDS_GIB`, the smallest card first, and then for
each of `MACS_GIB`. The functions that take such a list rely on that order.

In an RL run, all members must hold the base in the same precision, so the smallest card decides
whether that is 4 bits. Quantizing makes the model a little worse and rules out vLLM. It is
therefore advised only if more cards can join, or if the smallest generates far more answers
(`rows`) at once.
"""

import sys
from collections.abc import Sequence
from dataclasses import replace

from pydantic import BaseModel
from rich.filesize import decimal

from p2pdiloco.models.hardware.devices import DeviceTraits, hopeful_traits
from p2pdiloco.models.memory.capacity import Capacity, FreeMemory, MemoryEstimate
from p2pdiloco.models.memory.fit import BF16_MIN_PARAMETERS, Device, Fit, Precision, Preferences
from p2pdiloco.models.memory.ladder import could_load_in_4bit, plan_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.system.sensors import MAC_FREE_SHARE
from p2pdiloco_daemon.training.memory.estimates import estimate_memory
from p2pdiloco_daemon.training.memory.worker_needs import num_rows_of, plan_learner
from p2pdiloco_daemon.training.rollout_backends import TORCH
from p2pdiloco_daemon.training.workload_needs import workload_needs

CARDS_GIB = (8, 12, 16, 24)
MACS_GIB = (16, 32)
CARD_TAKEN_BYTES = 1_000_000_000
"""The VRAM that the desktop and a learner's CUDA context are assumed to take."""
SMALLEST_CARD_FREE_BYTES = 7_440_000_000
"""The free VRAM of an RTX 4060, which is a little below that of the listed card of 8 GB. That gap
is worth a thousand tokens of a model of 8 B, so a length is chosen for the real card."""

USEFUL_ROWS = 8
"""A card that generates this many trajectories at once needs no more: it takes a whole group."""
ROWS_GAIN_MIN = 1.5
"""The factor by which 4 bits must raise a card's rows. A small model gains less than that, and
loses most by being quantized."""


class Admission(BaseModel):
    """Whether a kind of machine can join the run, and what it needs for that."""

    machine: str
    precision: Precision | None
    """The precision in which the machine would train, or None if it cannot join."""
    card_bytes: int
    """The least VRAM with which the machine would train in that way, or in any if it cannot."""
    host_bytes: int
    """The least RAM that the machine needs, on the same assumption as `card_bytes`."""
    download_bytes: int
    length_max: int | None = None
    """For a machine that cannot join, the `data.sequence_length` with which it could, if any."""
    offloads_activations: bool = False
    """Whether the learner would keep activations in RAM."""
    num_streamed_layers: int = 0
    """The layers that the learner would stream from RAM."""
    num_rows: int = 0
    """In RL, the trajectories of the greatest length that the machine generates at once."""

    def words(self) -> str:
        vram = f"{decimal(self.card_bytes)} of VRAM and " if self.card_bytes else ""
        needs = f"needs {vram}{decimal(self.host_bytes)} of RAM"
        if self.precision is None:
            shorter = f", or --max-length {self.length_max}" if self.length_max else ""
            return f"cannot join; {needs}{shorter}"
        how = str(self.precision)
        if self.num_streamed_layers:
            how += f", {self.num_streamed_layers} of the layers streamed"
        elif self.offloads_activations:
            how += ", activations offloaded"
        if self.num_rows:
            how += f", {plural(self.num_rows, 'answer')} at once"
        return f"{how}; {needs}; downloads {decimal(self.download_bytes)}"


def who_can_join(spec: RunSpec, download_bytes: int) -> list[Admission]:
    """Returns how each common GPU and Mac would take part. GPUs are NVIDIA's RTX 30 or later."""
    cards = [(f"GPU of {n} GB", "cuda", (n << 30) - CARD_TAKEN_BYTES) for n in CARDS_GIB]
    macs = [(f"Mac of {n} GB", "mps", int(MAC_FREE_SHARE * (n << 30))) for n in MACS_GIB]
    return [
        _admission(spec, machine, kind, free, download_bytes)
        for machine, kind, free in (*cards, *macs)
    ]


def gpus_that_join(machines: Sequence[Admission]) -> str:
    """Condenses the result of `who_can_join` into a sentence on the sizes of GPU."""
    cards = dict(zip(CARDS_GIB, machines, strict=False))
    joining = [size for size, card in cards.items() if card.precision]
    parts = [
        f"GPUs of {joining[0]} GB or more can join"
        if joining
        else f"no GPU of up to {CARDS_GIB[-1]} GB can join"
    ]
    for size, card in cards.items():
        if card.length_max:
            parts.append(f"{size} GB would need --max-length {card.length_max}")
        elif card.precision and card.num_streamed_layers:
            parts.append(f"{size} GB would stream layers, with {decimal(card.host_bytes)} of RAM")
    return "; ".join(parts)


def smallest_card_length(spec: RunSpec) -> int | None:
    """Returns the longest length, up to the run's, that the smallest GPU trains without streaming.

    A GPU that streams layers can join, but is far slower on every pass, however short.
    """
    card = _capacity("cuda", SMALLEST_CARD_FREE_BYTES)

    def without_streaming(spec: RunSpec, traits: DeviceTraits) -> MemoryEstimate:
        estimate = card.estimate(spec, traits)
        resident = (each for each in estimate.offloading if not each.num_streamed_layers)
        return replace(estimate, offloading=tuple(resident))

    return replace(card, estimate=without_streaming).length_max(spec)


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


def _admission(spec: RunSpec, machine: str, kind: str, free: int, download_bytes: int) -> Admission:
    """Returns the precision and memory with which a machine with `free` bytes would train."""
    capacity = _capacity(kind, free)
    traits = capacity.traits
    smallest = capacity.estimate(spec, traits)
    can_join = capacity.admits(spec)
    precision: Precision | None = None
    num_rows = 0
    if can_join:
        # A Mac's learner shares its memory with the rest of the node.
        device_bytes = free - smallest.other_bytes if traits.shares_host_memory else free
        fit, num_rows = _plan(spec, traits, device_bytes)
        precision = fit.precision
        needs = _needs_with(spec, kind, fit)
    else:
        needs = smallest.given(gpu_bytes=free) if smallest.offloading else smallest
    return Admission(
        machine=machine,
        precision=precision,
        card_bytes=needs.gpu_bytes,
        host_bytes=needs.host_bytes,
        download_bytes=download_bytes,
        length_max=None if can_join else capacity.length_max(spec),
        offloads_activations=bool(needs.offloaded_bytes),
        num_streamed_layers=needs.num_streamed_layers,
        num_rows=num_rows,
    )


def _plan(spec: RunSpec, traits: DeviceTraits, free_bytes: int) -> tuple[Fit, int]:
    """Returns the fit that a learner would choose, and the rows of its rollout worker or 0."""
    assert spec.genesis
    frozen = spec.footprint.num_frozen_parameters if spec.footprint else 0
    is_large = spec.genesis.num_parameters + frozen >= BF16_MIN_PARAMETERS
    device = Device(free_bytes, traits.precision if is_large else "float32", traits=traits)
    if workload_needs(spec).has_worker:
        fit = plan_learner(spec, device, Preferences(), TORCH)
        return fit, num_rows_of(spec, device, fit)
    return plan_fit(spec, device, Preferences()), 0


def _needs_with(spec: RunSpec, kind: str, fit: Fit) -> MemoryEstimate:
    """Returns the least memory of a node that has this fit's precision and offloading."""
    needs = estimate_memory(spec, [kind], Preferences(precision=fit.precision), is_sharded=False)
    # `offloading` is indexed by the number of streamed layers.
    return needs.offloading[fit.num_streamed_layers] if fit.offloads_activations else needs


def _capacity(kind: str, free_bytes: int) -> Capacity:
    """Returns the capacity of a node without options. A GPU's host is taken to have enough RAM."""

    def estimate(spec: RunSpec, traits: DeviceTraits) -> MemoryEstimate:
        return estimate_memory(spec, [kind], Preferences(), is_sharded=False, traits=traits)

    best = hopeful_traits(kind)  # No device is here to probe, so the best of its kind is assumed.
    if best.shares_host_memory:
        free = FreeMemory(host_bytes=free_bytes)
    else:
        free = FreeMemory(host_bytes=sys.maxsize, gpu_bytes={kind: free_bytes})
    return Capacity(estimate=estimate, free=free, traits=best, hopeful_traits=best)


def _num_joining_cards(machines: Sequence[Admission]) -> int:
    return sum(card.precision is not None for card in machines[: len(CARDS_GIB)])
