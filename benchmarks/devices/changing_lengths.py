"""Qwen3-8B on chats of changing length: waits, copies and the allocator's peak, on the null GPU.

    python -m benchmarks.devices.changing_lengths [CASE ...] [--steps N]

It needs torch's CUDA build and the group `dev`. A learner plans its fit, loads all layers, and
takes a step with one chat of 1,000 tokens. Each further step has one chat of 500 to 8,000 tokens,
drawn evenly in the logarithm and cut at the case's length. The last has the greatest length.

The allocator is torch's own. No kernel runs, so nothing here says how fast a card would be, or what
its driver takes for the kernels.
"""

import argparse
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness.devices import null_steps
from benchmarks.harness.devices.real_sizes import MODELS, write_zeros
from benchmarks.harness.null_gpu.cards import CARDS
from benchmarks.harness.reporting import RESULTS, read_json, table, write

OUTPUT = RESULTS / "changing_lengths"
MODEL = "Qwen3-8B"
SHORTEST, LONGEST, FIRST_LENGTH = 500, 8000, 1000


@dataclass(frozen=True, slots=True)
class Setting:
    card: str
    length_max: int
    is_wsl: bool = False


CASES = {
    "4060-4096": Setting("4060", 4096),
    "4060-5800": Setting("4060", 5800),
    "4060-5800-wsl": Setting("4060", 5800, is_wsl=True),
    "4060-8000": Setting("4060", 8000),
    "3090-8000": Setting("3090", 8000),
}
"""5,800 tokens are about the most for which the 4060 streams no layer."""

COLUMNS = {
    "steps": "steps",
    "precision": "precision",
    "streamed_layers": "streamed layers",
    "resident_tokens": "offloads beyond, tokens",
    "waits": "waits for 1,000 tokens",
    "waits_max": "most waits in a step",
    "plan_bytes": "planned VRAM, GB",
    "tensor_bytes": "peak of tensors",
    "allocator_bytes": "peak of the allocator",
    "flushes": "its flushes",
    "out_of_memory": "out of memory",
    "to_host_bytes": "copied to the host, GB",
    "to_device_bytes": "copied to the card",
    "pageable_bytes": "of both, not pinned",
    "plan_ram_bytes": "planned RAM",
    "pinned_bytes": "pinned RAM",
}


def measure(base: Path, setting: Setting, num_steps: int) -> dict[str, Any]:
    drawn = null_steps.drawn_lengths(SHORTEST, LONGEST, num_steps - 2)
    lengths = [FIRST_LENGTH, *(min(each, setting.length_max) for each in drawn)]
    case = null_steps.Case(
        base=base,
        length_max=setting.length_max,
        card=CARDS[setting.card],
        batches=[[each] for each in (*lengths, setting.length_max)],
        is_wsl=setting.is_wsl,
    )
    outcome = null_steps.run(case)
    fit = outcome.fit
    summed = ("to_host_bytes", "to_device_bytes", "pageable_bytes", "pinned_bytes")
    peaks = {"plan_bytes", "plan_ram_bytes", "tensor_bytes", "allocator_bytes"}
    return {
        "steps": len(outcome.steps),
        "precision": fit.precision,
        "streamed_layers": fit.num_streamed_layers,
        "resident_tokens": fit.resident_budget.num_tokens if fit.resident_budget else 0,
        "waits": outcome.steps[0].num_waits,
        "waits_max": max(step.num_waits for step in outcome.steps),
        "flushes": outcome.num_flushes,
        "out_of_memory": outcome.num_out_of_memory,
        **outcome.model_dump(include=peaks),
        **{key: sum(getattr(step, key) for step in outcome.steps) for key in summed},
    }


def report(found: dict[str, Any]) -> str:
    names = [name for name in CASES if name in found]
    rows = [
        [title, *(_cell(key, found[name][key]) for name in names)] for key, title in COLUMNS.items()
    ]
    return table(["card and greatest length", *names], rows)


def _cell(key: str, value: int | str) -> str:
    if isinstance(value, str):
        return value
    return f"{value / 1e9:.2f}" if key.endswith("_bytes") else f"{value:,}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES))
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
        base = write_zeros(Path(work), MODEL)
        for name in arguments.cases:
            figures = measure(base, CASES[name], arguments.steps)
            found = read_json(arguments.output) | {name: figures}
            settings = {"config": MODELS[MODEL][1], **asdict(CASES[name])}
            write(arguments.output, found, report(found), settings, part=name)


if __name__ == "__main__":
    main()
