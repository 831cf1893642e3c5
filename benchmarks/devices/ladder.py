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
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.devices import vram
from benchmarks.harness.devices.cards import FREE_RAM_SHARE, Machine
from benchmarks.harness.devices.real_sizes import CHANGES, LLAMA, write_zeros
from benchmarks.harness.planned_step import loop_of, run_of
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.harness.stand_in_device import LEDGER
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco.models.memory.capacity import longest_sequence, with_length
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import Fit, learner_bytes, offloaded_bytes
from p2pdiloco.models.pass_memory import LENGTH_MAX
from p2pdiloco.spec import RunSpec

OUTPUT = RESULTS / "ladder"
LENGTH = 2048


PARTS = {
    "context": (LLAMA, [Machine(8, 16), Machine(12, 16), Machine(24, 32)]),
    "Qwen3-14B": ("Qwen3-14B", [Machine(8, 16)]),
    "Qwen3-32B": ("Qwen3-32B", [Machine(12, 32)]),
}


def measure(part: str, num_layers: int | None, work: Path) -> list[dict[str, Any]]:
    name, machines = PARTS[part]
    length = LENGTH_MAX if part == "context" else LENGTH
    whole = run_of(write_zeros(work / "whole", LLAMA, **CHANGES[name]), length)
    cut = whole
    if num_layers:
        changes = CHANGES[name] | {"num_hidden_layers": num_layers}
        cut = run_of(write_zeros(work / "cut", LLAMA, **changes), length)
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
