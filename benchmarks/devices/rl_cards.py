"""The cards that can join an RL run on Qwen3-4B and Qwen3-8B: the plan, and the null GPU's peaks.

    python -m benchmarks.devices.rl_cards

It needs torch's CUDA build and the group `dev`. The runs are those of `train --task rl`, with 96
trajectories a step. The plan is that of `check`. For each model, a node then works through a step
on the smallest card that is to give it 12 rows; see `harness/devices/null_rl.py`.

The allocator is torch's own. No kernel runs, so nothing here says how fast a card would be, or what
its driver takes for the kernels.
"""

import argparse
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness.devices import null_rl
from benchmarks.harness.devices.cards import null_card
from benchmarks.harness.devices.real_sizes import write_zeros
from benchmarks.harness.null_gpu.cards import CARDS
from benchmarks.harness.reporting import RESULTS, table, write
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco.models.memory.fit import Preferences
from p2pdiloco_daemon.owner.preflight.machines import CARDS_GIB, who_can_join
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.training.memory.estimates import estimate_memory

OUTPUT = RESULTS / "rl_cards"
LENGTH = 1280
LENGTHS = (LENGTH, 4096)
SMALLEST_CARDS = {"Qwen3-4B": CARDS["4060"], "Qwen3-8B": null_card(12)}


def plan(base: Path, length: int, loads_in_4bit: bool) -> dict[str, Any]:
    spec = null_rl.run_of(base, length, loads_in_4bit)
    needs = estimate_memory(spec, ["cuda"], Preferences(), is_sharded=False, traits=AMPERE)
    cards = who_can_join(spec, download_bytes=0)[: len(CARDS_GIB)]
    return {
        "length": length,
        "base": "4 bits" if loads_in_4bit else "16 bits",
        "least_bytes": needs.gpu_bytes,
        "rows": [card.num_rows for card in cards],
    }


def measure(name: str, base: Path) -> dict[str, Any]:
    card = SMALLEST_CARDS[name]
    outcome = null_rl.run(null_rl.Case(base=base, length=LENGTH, card=card))
    return {
        "plans": [plan(base, *each) for each in product(LENGTHS, (True, False))],
        "free_bytes": card.free_bytes,
        **outcome.model_dump(),
    }


def report(found: dict[str, Any]) -> str:
    planned = [
        [
            name,
            each["base"],
            f"{each['length']:,}",
            _gigabytes(each["least_bytes"]),
            *(str(num_rows or "cannot join") for num_rows in each["rows"]),
        ]
        for name, figures in found.items()
        for each in figures["plans"]
    ]
    parts = list(next(iter(found.values()))["peak_bytes"])
    measured = [
        [
            name,
            _gigabytes(each["free_bytes"]),
            each["fit"]["precision"],
            str(each["num_rows"]),
            *(_gigabytes(each["peak_bytes"][part]) for part in parts),
            _gigabytes(each["allocator_bytes"]),
            str(each["num_out_of_memory"]),
        ]
        for name, each in found.items()
    ]
    rows_on = [f"rows on {gib} GB" for gib in CARDS_GIB]
    peaks = [*parts, "allocator", "out of memory"]
    return "\n\n".join(
        [
            table(["model", "base", "tokens", "least VRAM, GB", *rows_on], planned),
            f"Peaks on the null GPU in GB, with trajectories of {LENGTH:,} tokens.",
            table(["model", "free", "precision", "rows", *peaks], measured),
        ]
    )


def _gigabytes(num_bytes: int) -> str:
    return f"{num_bytes / 1e9:.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    quiet_libraries()
    found = {}
    for name in SMALLEST_CARDS:
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
            found[name] = measure(name, write_zeros(Path(work), name))
    write(arguments.output, found, report(found), {"length": LENGTH})


if __name__ == "__main__":
    main()
