"""The tokens and the pairs of attention that a card of 12 GB computes for long chats.

    python -m benchmarks.devices.passes

The fit is planned for the real model. The inner loop then takes its steps on the stand-in device,
with that fit's budgets and one narrow layer, whose passes are laid out as for the real width.
Attention's calls are counted instead of computed: all pairs with a mask, and the visible ones
without. A kernel's rounding to whole tiles is left out, and so is all that the backward pass
repeats. The time of a GPU is not measured.

The needed pairs are those of each chat by itself, so a common prefix can bring their ratio below 1.
"""

import argparse
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor
from torch.nn.attention.bias import CausalBias

from benchmarks.harness import stand_in_device
from benchmarks.harness.devices.cards import card
from benchmarks.harness.devices.real_sizes import MODELS, write_zeros
from benchmarks.harness.families import FAMILIES, SIZES
from benchmarks.harness.planned_step import run_of
from benchmarks.harness.reporting import RESULTS, table, write
from benchmarks.harness.stand_in_device import DEVICE, can_use_flash, imitating
from p2pdiloco.data.records import Example
from p2pdiloco.learn import layout
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import Fit, Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.models.presets import parameter_shapes
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.libraries import quiet_libraries

OUTPUT = RESULTS / "device_passes"
CARD_GIB = 12
BATCH_SIZE = 8
NARROW_WIDTH = 16
QWEN3_4B = {
    "model_type": "qwen3",
    "hidden_size": 2560,
    "intermediate_size": 9728,
    "num_hidden_layers": 36,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "tie_word_embeddings": True,
}


@dataclass(frozen=True)
class Case:
    model: str
    prefix_tokens: int
    shortest: int
    longest: int
    num_steps: int


CASES = (Case("Qwen3-4B", 1000, 1100, 1100, 1), Case("Llama-3.1-8B", 20, 500, 8000, 40))


@dataclass
class DrawnChats:
    """Chats with one prefix and log-uniform lengths. The cursor seeds each batch."""

    case: Case
    cursor: int = 0
    lengths: list[int] = field(default_factory=list)

    def next_batch(self, batch_size: int) -> Sequence[Example]:
        random = np.random.default_rng(self.cursor)
        self.cursor += 1
        case = self.case
        chats = []
        for index in range(BATCH_SIZE):
            length = round(case.shortest * (case.longest / case.shortest) ** random.random())
            self.lengths.append(length)
            tokens = random.integers(3, SIZES["vocab_size"], length + 1)
            tokens[: case.prefix_tokens] = 3
            tokens[case.prefix_tokens] = 4 + index
            chats.append(Example(tokens, np.arange(length + 1) == length))
        return chats


def narrow_loop(spec: RunSpec, fit: Fit, chats: DrawnChats) -> InnerLoop:
    assert spec.adapter
    model = FAMILIES["llama"].model(
        num_hidden_layers=1,
        hidden_size=NARROW_WIDTH,
        intermediate_size=NARROW_WIDTH,
        head_dim=8,
        max_position_embeddings=32_768,
    )
    add_adapter(model.bfloat16(), spec.adapter, spec.seed)
    fragments = plan_fragments(parameter_shapes(model), 1, ())
    return InnerLoop(
        model, chats, spec.inner, fragments, DEVICE, fit=replace(fit, precision="bf16")
    )


@contextmanager
def counting_attention() -> Iterator[Counter[str]]:
    """Counts the calls of a model with one layer, in its forward passes."""
    counts = Counter[str]()

    def attend(query: Tensor, key: Tensor, value: Tensor, attn_mask: Any, **options: Any) -> Tensor:
        if torch._C._current_graph_task_id() >= 0:  # in the backward pass
            return query
        num_rows, _, num_queries, _ = query.shape
        mask = None if isinstance(attn_mask, CausalBias) else attn_mask
        hidden_pairs = num_queries * (num_queries - 1) // 2 if mask is None else 0
        is_grouped = options.get("enable_gqa", False)
        call = torch.backends.cuda.SDPAParams(query, key, value, mask, 0.0, False, is_grouped)
        counts["tokens"] += num_rows * num_queries
        counts["pairs"] += num_rows * (num_queries * key.shape[2] - hidden_pairs)
        counts["calls"] += 1
        counts["flash_calls"] += can_use_flash(call)
        return query

    with patch.object(torch.nn.functional, "scaled_dot_product_attention", attend):
        yield counts


def measure(case: Case, work: Path) -> dict[str, Any]:
    with patch.dict(MODELS, {"Qwen3-4B": (CARD_GIB, QWEN3_4B)}):
        spec = run_of(write_zeros(work / case.model, case.model), case.longest)
    fit = plan_fit(spec, card(CARD_GIB), Preferences())
    chats = DrawnChats(case)
    loop = narrow_loop(spec, fit, chats)
    loop.measure_overhead_s(lambda: 0.0)  # The probes need real attention.
    assert loop._packs and not loop.remarks, loop.remarks
    real_keys = layout.KEYS_PER_HIDDEN * config_sizes(spec).width // NARROW_WIDTH
    with patch.object(layout, "KEYS_PER_HIDDEN", real_keys), counting_attention() as counts:
        for _ in range(case.num_steps):
            loop.step()
    return {
        "precision": fit.precision,
        "budgets": [each.num_tokens if each else 0 for each in loop._budgets],
        "chat_tokens": sum(chats.lengths),
        "needed_pairs": sum(length * (length + 1) // 2 for length in chats.lengths),
        **counts,
    }


def report(found: dict[str, Any]) -> str:
    rows = [
        [
            f"{name}, {each['precision']}",
            "{:,} and {:,}".format(*each["budgets"]),
            f"{each['chat_tokens']:,}",
            f"{each['tokens']:,}",
            f"{each['pairs'] / each['needed_pairs']:.2f}",
            f"{each['flash_calls']} of {each['calls']}",
        ]
        for name, each in found.items()
    ]
    columns = ["model", "budgets", "tokens of the chats", "tokens computed"]
    return table([*columns, "pairs over those needed", "calls that suit FlashAttention"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    quiet_libraries()
    stand_in_device.install()
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work, imitating(AMPERE):
        found = {case.model: measure(case, Path(work)) for case in CASES}
    settings = {"card_gib": CARD_GIB, "batch_size": BATCH_SIZE, "cases": CASES}
    write(arguments.output, found, report(found), settings)


if __name__ == "__main__":
    main()
