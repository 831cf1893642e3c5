"""The longest context on a card, and models that are larger than the card, on the stand-in.

    python -m benchmarks.devices.ladder [context | MODEL ...] [--layers N]

`context` finds the longest chat for which a node with default flags is admitted, and plans a fit
without streamed layers. Each model is admitted and planned for chats of 2,048 tokens on its card.
A card has 1 GB less free than its size, and a machine has three quarters of its RAM free.

The planned fit then loads the model and takes its largest passes, as in `vram.py`, and the peak of
its tensors is compared with the plan. With `--layers`, that is done on a model with so many layers,
of which the same share is streamed. Nothing here says how fast a real card would be.
"""

import argparse
import gc
import math
from bisect import bisect_left
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.devices import vram
from benchmarks.harness.planned_step import loop_of, run_of
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.harness.stand_in_device import LEDGER
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco.models.memory.capacity import Capacity, FreeMemory, longest_sequence, with_length
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import (
    Fit,
    Preferences,
    learner_bytes,
    leaves_spare,
    offloaded_bytes,
)
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.models.pass_memory import LENGTH_MAX
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.training.memory.resources import capacity_of
from p2pdiloco_daemon.training.node_options import NodeOptions

OUTPUT = RESULTS / "ladder"
LLAMA = "Llama-3.1-8B"
LENGTH = 2048
FREE_RAM_SHARE = 0.75

_QWEN = {"model_type": "qwen3", "vocab_size": 151_936, "hidden_size": 5120, "head_dim": 128}
CHANGES: dict[str, dict[str, Any]] = {
    LLAMA: {},
    "Qwen3-14B": {
        **_QWEN,
        "intermediate_size": 17_408,
        "num_attention_heads": 40,
        "num_hidden_layers": 40,
    },
    "Qwen3-32B": {
        **_QWEN,
        "intermediate_size": 25_600,
        "num_attention_heads": 64,
        "num_hidden_layers": 64,
    },
}
"""Where each config differs from that of Llama 3.1 8B."""


@dataclass(frozen=True, slots=True)
class Machine:
    card_gib: int
    ram_gib: int

    @property
    def capacity(self) -> Capacity:
        free = FreeMemory(
            host_bytes=int(FREE_RAM_SHARE * (self.ram_gib << 30)),
            gpu_bytes={"cuda": vram.card(self.card_gib).free_bytes},
        )
        return capacity_of(NodeOptions(directory=Path(), listen=("", 0), device="cuda"), free)

    def node_bytes(self, spec: RunSpec) -> int:
        """Returns the RAM that a node takes apart from what it offloads."""
        return self.capacity.estimate(spec, AMPERE).host_bytes

    def fit(self, spec: RunSpec) -> Fit:
        host_bytes = self.capacity.free.host_bytes - self.node_bytes(spec)
        device = replace(vram.card(self.card_gib), host_bytes=host_bytes)
        return plan_fit(spec, device, Preferences())

    def longest_context(self, spec: RunSpec, needs_spare: bool = False) -> int:
        def is_too_long(length: int) -> bool:
            sized = with_length(spec, length)
            fit = self.fit(sized)
            free_bytes = vram.card(self.card_gib).free_bytes
            if needs_spare and not leaves_spare(learner_bytes(sized, fit, AMPERE), free_bytes):
                return True
            return bool(fit.num_streamed_layers or self.capacity.shortage(sized))

        return bisect_left(range(1, config_sizes(spec).num_positions + 1), True, key=is_too_long)


PARTS = {
    "context": (LLAMA, [Machine(8, 16), Machine(12, 16), Machine(24, 32)]),
    "Qwen3-14B": ("Qwen3-14B", [Machine(8, 16)]),
    "Qwen3-32B": ("Qwen3-32B", [Machine(12, 32)]),
}


def measure(part: str, num_layers: int | None, work: Path) -> list[dict[str, Any]]:
    name, machines = PARTS[part]
    length = LENGTH_MAX if part == "context" else LENGTH
    whole = run_of(vram.write_zeros(work / "whole", LLAMA, **CHANGES[name]), length)
    cut = whole
    if num_layers:
        changes = CHANGES[name] | {"num_hidden_layers": num_layers}
        cut = run_of(vram.write_zeros(work / "cut", LLAMA, **changes), length)
    share = config_sizes(cut).num_layers / config_sizes(whole).num_layers
    rows = []
    for machine in machines:
        with_spare = None
        if part == "context":
            length = machine.longest_context(whole)
            with_spare = machine.longest_context(whole, needs_spare=True)
        spec = with_length(whole, length)
        fit = machine.fit(spec)
        stepped = with_length(cut, length)
        stepped_fit = replace(fit, num_streamed_layers=math.ceil(share * fit.num_streamed_layers))
        with vram.counting_only(machine.card_gib, packs=True):
            peak_bytes = _peak_bytes(stepped, stepped_fit)
        rows.append(
            {
                "model": name,
                "card_gib": machine.card_gib,
                "ram_gib": machine.ram_gib,
                "tokens": length,
                "tokens_with_spare": with_spare,
                "is_admitted": machine.capacity.shortage(spec) is None,
                "streamed_layers": fit.num_streamed_layers,
                "ram_bytes": machine.node_bytes(spec) + offloaded_bytes(spec, fit, AMPERE),
                "plan_bytes": learner_bytes(spec, fit, AMPERE),
                "layers": num_layers or "all",
                "stepped_plan_bytes": learner_bytes(stepped, stepped_fit, AMPERE),
                "peak_bytes": peak_bytes,
            }
        )
    return rows


def _peak_bytes(spec: RunSpec, fit: Fit) -> int:
    """Returns the peak of loading and training. The last pass finds moments and gradients."""
    gc.collect()
    before = LEDGER.used_bytes
    LEDGER.peak_bytes = before
    lengths = [8]
    loop = loop_of(spec, fit, lengths)
    assert loop.step().tokens
    length = longest_sequence(spec)
    num_rows = fit.checkpointed_budget.num_rows(length) if fit.checkpointed_budget else 0
    lengths[:] = [length] * 2 * max(1, num_rows)
    assert loop.step().tokens
    assert loop.fit == fit, "the step ran out of memory"
    assert not loop.remarks, loop.remarks
    return LEDGER.peak_bytes - before


COLUMNS = {
    "model": "model",
    "card_gib": "card",
    "ram_gib": "RAM",
    "tokens": "tokens",
    "tokens_with_spare": "with 15 % spare",
    "is_admitted": "admitted",
    "streamed_layers": "streamed layers",
    "ram_bytes": "planned RAM, GB",
    "plan_bytes": "planned VRAM",
    "layers": "layers that ran",
    "stepped_plan_bytes": "their plan",
    "peak_bytes": "their peak",
}


def report(found: dict[str, Any]) -> str:
    rows = [row for part in PARTS for row in found.get(part, ())]
    return table(
        list(COLUMNS.values()), [[_cell(key, row[key]) for key in COLUMNS] for row in rows]
    )


def _cell(key: str, value: Any) -> str:
    if key.endswith("_bytes"):
        return f"{value / 1e9:.2f}"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:,}" if isinstance(value, int) else value or ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=list(PARTS))
    parser.add_argument("--layers", type=int)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    with vram.standing_in():
        for part in arguments.parts:
            with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
                rows = measure(part, arguments.layers, Path(work))
            found = read_json(arguments.output) | {part: rows}
            settings = {"changes": CHANGES[PARTS[part][0]], "free_ram_share": FREE_RAM_SHARE}
            write(arguments.output, found, report(found), settings, part=part)


if __name__ == "__main__":
    main()
