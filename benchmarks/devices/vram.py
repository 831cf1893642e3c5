"""QLoRA on models of this year's sizes: the card's memory, and the cost of one long example.

    python -m benchmarks.devices.vram [MODEL ... | long] [--layers N]

The text models have the sizes of their public configs, all their layers, and the default adapter.
Their checkpoints are sparse files of zeros in bf16, without towers. A learner loads each on the
stand-in, with the free memory that `check` assumes, and trains on rows of 1,024 tokens. Large
operations allocate their results and compute nothing. The peak is that of the tensors, so it lacks
what a real allocator wastes and what kernels take for themselves. With `--layers`, the whole model
is only planned, and plan and peak are compared on so many layers.

`long` plans Llama 3.1 8B for 64 chats of 256 tokens, and again with one of them at 2,048. It counts
the operations of an epoch with those plans on the tiny Llama, in bf16.
"""

import argparse
import gc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.harness import stand_in_device
from benchmarks.harness.devices.cards import card
from benchmarks.harness.devices.real_sizes import MODELS, write_zeros
from benchmarks.harness.families import FAMILIES
from benchmarks.harness.planned_step import loop_of, peak_bytes, run_of
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.harness.stand_in_device import LEDGER, imitating
from p2pdiloco.learn import cross_entropy, shortcuts
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models import checkpoint
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco.models.memory import dry_run
from p2pdiloco.models.memory.fit import Fit, Preferences, host_embedding_bytes, learner_bytes
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.machines import CARDS_GIB
from p2pdiloco_daemon.system.libraries import quiet_libraries

OUTPUT = RESULTS / "vram"
LENGTH, SHORT, LONG, NUM_CHATS = 1024, 256, 2048, 64


@contextmanager
def standing_in() -> Iterator[None]:
    """Installs the stand-in as an RTX 30, and saves the time of drawing adapters."""
    quiet_libraries()
    stand_in_device.install()
    with (
        imitating(AMPERE),
        patch.object(torch.nn.init, "kaiming_uniform_", lambda w, **_: w.detach().fill_(0.01)),
    ):
        yield


@contextmanager
def counting_only(gib: int, packs: bool) -> Iterator[None]:
    """Gives the stand-in a card's memory, and makes it skip the values of large operations."""
    run = dry_run.DryRun()

    def execute(op: Any, *args: Any, **options: Any) -> Any:
        copies_tokens = op is torch.ops.aten.copy_.default and args[0].dtype == torch.int64
        return op(*args, **options) if copies_tokens else run.execute(op, *args, **options)

    def zeroed(new: torch.Tensor) -> torch.Tensor:
        is_small = new.numel() <= dry_run.COMPUTED_VALUES_MAX
        return new.zero_() if is_small else dry_run.untouched_like(new)

    # The probes need values: that of the head gets its logits, and the others their usual results.
    probe_head = patch.object(dry_run, "COMPUTED_VALUES_MAX", 1 << 21)(cross_entropy._probe)
    with (
        patch.multiple(
            LEDGER, memory_bytes=card(gib).free_bytes, execute=execute, initialize=zeroed
        ),
        patch.object(dry_run, "COMPUTED_VALUES_MAX", 100_000),  # the positions of a long row
        patch.object(checkpoint, "unmapped_files", nullcontext),
        patch.object(cross_entropy, "_probe", probe_head),
        patch.multiple(InnerLoop, _packs=packs, _takes_trees=packs),
        patch.object(shortcuts._ProbePass, "equals", return_value=True),
        patch.object(shortcuts, "_ignores_positions", return_value=False),
    ):
        yield


def measure_memory(name: str, num_layers: int | None, work: Path) -> dict[str, Any]:
    spec, gib = run_of(write_zeros(work, name), LENGTH), MODELS[name][0]
    assert spec.footprint
    fit = plan_fit(spec, card(gib), Preferences(gradient_checkpointing=True, micro_batch_size=1))
    stepped = spec
    if num_layers:
        cut = write_zeros(work / "cut", name, num_hidden_layers=num_layers, num_kv_shared_layers=0)
        stepped = run_of(cut, LENGTH)
    gc.collect()
    packs = FAMILIES[MODELS[name][1]["model_type"]].packs
    with counting_only(gib, packs):
        peak = peak_bytes(stepped, fit)
    return {
        "parameters": spec.footprint.num_frozen_parameters,
        "precision": fit.precision,
        "free_bytes": card(gib).free_bytes,
        "plan_bytes": learner_bytes(spec, fit, AMPERE),
        "layers": num_layers or "all",
        "stepped_plan_bytes": learner_bytes(stepped, fit, AMPERE),
        "peak_bytes": peak,
        "host_bytes": host_embedding_bytes(spec, fit.precision, AMPERE),
    }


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


def measure_long(work: Path) -> dict[str, Any]:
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
    sizes = (
        "parameters",
        "free_bytes",
        "plan_bytes",
        "host_bytes",
        "stepped_plan_bytes",
        "peak_bytes",
    )
    memory = [
        [
            name,
            gib,
            found[name]["precision"],
            *(f"{found[name][s] / 1e9:.2f}" for s in sizes),
            found[name]["layers"],
        ]
        for name, (gib, _) in MODELS.items()
        if name in found
    ]
    long = [
        [
            gib,
            each["budget"],
            *(f"{each[k] / each['without'] - 1:+.0%}" for k in ("with", "by_rows")),
        ]
        for gib, each in found.get("long", {}).items()
    ]
    figures = ["parameters, B", "free, GB", "plan", "tables on the host"]
    figures += ["plan of the layers that ran", "their peak", "their number"]
    changes = ["operations per token with a long example", "the same without a budget"]
    return "\n\n".join(
        [
            table(["model", "card", "precision", *figures], memory),
            table(["card", "budget, tokens", *changes], long),
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=[*MODELS, "long"])
    parser.add_argument("--layers", type=int)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    with standing_in():
        for part in arguments.parts:
            measure = (
                measure_long if part == "long" else partial(measure_memory, part, arguments.layers)
            )
            with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
                found = read_json(arguments.output) | {part: measure(Path(work))}
            write(arguments.output, found, report(found), {"models": MODELS}, part=part)


if __name__ == "__main__":
    main()
