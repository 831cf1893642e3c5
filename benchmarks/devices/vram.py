"""The VRAM that QLoRA needs for models of this year's sizes, on the null GPU.

    python -m benchmarks.devices.vram [MODEL ...] [--steps N]

It needs torch's CUDA build and the group `dev`. The text models have the sizes of their public
configs, all their layers, and the default adapter. Their checkpoints are sparse files of zeros in
bf16, without towers. A card has the free memory that `check` assumes.

A learner would spend spare memory on larger passes, so it gets `--micro-batch-size 1` and
`--gradient-checkpointing`. Each step has one chat of 64 to 1,024 tokens, drawn evenly in the
logarithm, and the last has two of 1,024. The figure is the most that torch's allocator has taken
from the card, loading included. It lacks what the driver takes for the kernels.
"""

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness.devices import null_steps
from benchmarks.harness.devices.cards import null_card
from benchmarks.harness.devices.real_sizes import MODELS, write_zeros
from benchmarks.harness.families import FAMILIES
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.models.memory.fit import Preferences

OUTPUT = RESULTS / "vram"
SHORTEST, LONGEST = 64, 1024
ONE_ROW = Preferences(gradient_checkpointing=True, micro_batch_size=1)
SIZES = {
    "free_bytes": "free, GB",
    "plan_bytes": "plan",
    "tensor_bytes": "peak of tensors in a step",
    "allocator_bytes": "peak of the allocator",
    "table_bytes": "tables on the host",
    "plan_ram_bytes": "offloaded to the host",
}


def measure(name: str, num_steps: int, work: Path) -> dict[str, Any]:
    gib, config = MODELS[name]
    lengths = null_steps.drawn_lengths(SHORTEST, LONGEST, num_steps - 1)
    case = null_steps.Case(
        base=write_zeros(work, name),
        length_max=LONGEST,
        card=null_card(gib),
        batches=[*([each] for each in lengths), [LONGEST, LONGEST]],
        preferences=ONE_ROW,
        packs=FAMILIES[config["model_type"]].packs,
    )
    outcome = null_steps.run(case)
    return {
        "card_gib": gib,
        "precision": outcome.fit.precision,
        "steps": len(outcome.steps),
        "out_of_memory": outcome.num_out_of_memory,
        "free_bytes": case.card.free_bytes,
        **outcome.model_dump(include=set(SIZES)),
    }


def report(found: dict[str, Any]) -> str:
    rows = [
        [
            name,
            *(found[name][key] for key in ("card_gib", "precision", "steps", "out_of_memory")),
            *(f"{found[name][key] / 1e9:.2f}" for key in SIZES),
        ]
        for name in MODELS
        if name in found
    ]
    return table(["model", "card", "precision", "steps", "out of memory", *SIZES.values()], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", default=list(MODELS))
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    for name in arguments.models:
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
            figures = measure(name, arguments.steps, Path(work))
        found = read_json(arguments.output) | {name: figures}
        write(arguments.output, found, report(found), {"config": MODELS[name][1]}, part=name)


if __name__ == "__main__":
    main()
