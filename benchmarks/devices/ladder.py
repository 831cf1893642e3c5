"""The longest context on a card, and models that are larger than the card, on the null GPU.

    python -m benchmarks.devices.ladder [context | MODEL ...]

It needs torch's CUDA build and the group `dev`. `context` finds the longest chat for which a node
with default flags is admitted, and plans a fit without streamed layers. Each model is admitted and
planned for chats of 2,048 tokens on its card.
A card has 1 GB less free than its size, and a machine has three quarters of its RAM free.

A learner then loads all layers, and takes a step with a short chat and one with two of the longest.
Nothing here says how fast a real card would be.
"""

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness.devices import null_steps
from benchmarks.harness.devices.cards import FREE_RAM_SHARE, Machine, null_card
from benchmarks.harness.devices.real_sizes import CHANGES, LLAMA, write_zeros
from benchmarks.harness.planned_step import run_of
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.models.pass_memory import LENGTH_MAX
from p2pdiloco_daemon.system.libraries import quiet_libraries

OUTPUT = RESULTS / "ladder"
LENGTH = 2048


PARTS = {
    "context": (LLAMA, [Machine(8, 16), Machine(12, 16), Machine(24, 32)]),
    "Qwen3-14B": ("Qwen3-14B", [Machine(8, 16)]),
    "Qwen3-32B": ("Qwen3-32B", [Machine(12, 32)]),
}


def measure(part: str, work: Path) -> list[dict[str, Any]]:
    name, machines = PARTS[part]
    length = LENGTH_MAX if part == "context" else LENGTH
    base = write_zeros(work, LLAMA, **CHANGES[name])
    whole = run_of(base, length)
    rows = []
    for machine in machines:
        with_spare = None
        if part == "context":
            length = machine.longest_context(whole)
            with_spare = machine.longest_context(whole, needs_spare=True)
        spec = with_length(whole, length)
        case = null_steps.Case(
            base=base,
            length_max=length,
            card=null_card(machine.card_gib),
            batches=[[length // 4], [length, length]],
            free_ram_bytes=machine.spare_ram_bytes(spec),
        )
        outcome = null_steps.run(case)
        rows.append(
            {
                "model": name,
                "card_gib": machine.card_gib,
                "ram_gib": machine.ram_gib,
                "tokens": length,
                "tokens_with_spare": with_spare,
                "is_admitted": machine.capacity.shortage(spec) is None,
                "streamed_layers": outcome.fit.num_streamed_layers,
                "ram_bytes": machine.node_bytes(spec) + outcome.plan_ram_bytes,
                "out_of_memory": outcome.num_out_of_memory,
                **outcome.model_dump(include={"plan_bytes", "allocator_bytes"}),
            }
        )
    return rows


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
    "allocator_bytes": "peak of the allocator",
    "out_of_memory": "out of memory",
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
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    quiet_libraries()
    for part in arguments.parts:
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
            rows = measure(part, Path(work))
        found = read_json(arguments.output) | {part: rows}
        settings = {"changes": CHANGES[PARTS[part][0]], "free_ram_share": FREE_RAM_SHARE}
        write(arguments.output, found, report(found), settings, part=part)


if __name__ == "__main__":
    main()
