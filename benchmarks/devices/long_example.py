"""The cost of one long example among short ones, on the stand-in.

    python -m benchmarks.devices.long_example

This plans Llama 3.1 8B for 64 chats of 256 tokens, and again with one of them at 2,048. It counts
the operations of an epoch with those plans on the tiny Llama, in bf16.
"""

import argparse
from collections import Counter
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness import stand_in_device
from benchmarks.harness.devices.cards import card
from benchmarks.harness.devices.real_sizes import write_zeros
from benchmarks.harness.families import FAMILIES
from benchmarks.harness.planned_step import loop_of, run_of
from benchmarks.harness.reporting import RESULTS, table, write
from benchmarks.harness.stand_in_device import LEDGER, imitating
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco.models.memory.fit import Fit, Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.machines import CARDS_GIB
from p2pdiloco_daemon.system.libraries import quiet_libraries

OUTPUT = RESULTS / "long_example"
SHORT, LONG, NUM_CHATS = 256, 2048, 64


def operations_per_token(tiny: RunSpec, fit: Fit, longest: int) -> float:
    """Counts the one step with the longest example, and one for all others."""
    lengths, num_steps = [SHORT, 8, 8], NUM_CHATS // tiny.inner.batch_size
    loop, num_operations, num_tokens = loop_of(tiny, replace(fit, precision="bf16"), lengths), 0, 0
    loop.step()  # makes the moments, and probes the model
    for first, times in Counter([longest] + [SHORT] * (num_steps - 1)).items():
        lengths[:] = [first] + [SHORT] * (tiny.inner.batch_size - 1)
        with LEDGER.recording() as events:
            num_tokens += times * loop.step().tokens
        num_operations += times * events.total("kernel")
    return num_operations / num_tokens


def measure(work: Path) -> dict[str, Any]:
    FAMILIES["llama"].model(num_hidden_layers=2).save_pretrained(work / "tiny")
    base, tiny = write_zeros(work / "base", "Llama-3.1-8B"), run_of(work / "tiny", SHORT)
    specs, found = [run_of(base, length) for length in (SHORT, LONG)], {}
    for gib in CARDS_GIB:
        short, long = (plan_fit(spec, card(gib), Preferences()) for spec in specs)
        found[str(gib)] = {
            "budget": long.budget.num_tokens if long.budget else 0,
            "without": operations_per_token(tiny, short, SHORT),
            "with": operations_per_token(tiny, long, LONG),
            "by_rows": operations_per_token(tiny, long.without_budgets(), LONG),
        }
    return found


def report(found: dict[str, Any]) -> str:
    rows = [
        [
            gib,
            each["budget"],
            *(f"{each[key] / each['without'] - 1:+.0%}" for key in ("with", "by_rows")),
        ]
        for gib, each in found.items()
    ]
    changes = ["operations per token with a long example", "the same without a budget"]
    return table(["card", "budget, tokens", *changes], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    quiet_libraries()
    stand_in_device.install()
    with imitating(AMPERE), TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
        found = measure(Path(work))
    write(arguments.output, found, report(found), {"short": SHORT, "long": LONG})


if __name__ == "__main__":
    main()
