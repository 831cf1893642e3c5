"""The CPU time of the steps of a real trainer of TRL, on examples that are given in advance."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from tempfile import TemporaryDirectory
from unittest.mock import patch

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    PrinterCallback,
    TrainerCallback,
    set_seed,
)
from trl import SFTConfig, SFTTrainer

from benchmarks.finetuning.trl_setting import GROUPED, Candidates, TrlSetting
from p2pdiloco.spec import AdapterSpec

SCREENED_DEPTH_DIVISOR = 10


@dataclass(frozen=True, slots=True)
class Row:
    """A row of a trainer's data set, and its width in a batch."""

    columns: Mapping[str, object]
    num_tokens: int


@dataclass(frozen=True, slots=True)
class TrlSteps:
    """Trains an adapter with `SFTTrainer`."""

    model: str
    adapter: AdapterSpec
    precision: str
    num_layers: int | None = None
    """Cuts the model short."""

    def run(
        self, setting: TrlSetting, turns: Sequence[Sequence[Row]], report: Callable[[float], None]
    ) -> None:
        """Reports the CPU time of a step that warms up, and then that of each turn's rows, which
        are whole batches. The first step has the longest rows, so that no later one grows the heap.

        A large data set that is grouped by length needs almost no padding, but a few rows do. So
        with that setting a step is charged only for the share of its tokens that are not padding.
        """
        assert all(len(turn) % setting.batch_size == 0 for turn in turns)
        longest = _longest_first([row for turn in turns for row in turn])[: setting.batch_size]
        batches = [_batches(turn, setting) for turn in (longest, *turns)]
        rows = [row for turn in batches for batch in turn for row in batch]
        shares = [[_charged_share(batch, setting) for batch in turn] for turn in batches]
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
            trainer = self._trainer(setting, rows, scratch)
            trainer.remove_callback(PrinterCallback)
            trainer.add_callback(_Stopwatch(shares, report))
            trainer.train()

    def screen(self, candidates: Candidates, rows: Sequence[Row]) -> dict[TrlSetting, float]:
        """Returns the CPU seconds per row of the settings that were tried, the fastest first.

        Only their order matters. So the model is cut to a few layers, and its head, which would
        then be most of it, computes only the answers.
        """
        depth = AutoConfig.from_pretrained(self.model).num_hidden_layers
        shallow = replace(self, num_layers=depth // SCREENED_DEPTH_DIVISOR)

        def cost_s(setting: TrlSetting) -> float:
            times_s: list[float] = []
            shallow.run(setting, [rows], times_s.append)
            return times_s[-1] / len(rows)

        with logits_of_answers_only():
            return candidates.screen(cost_s)

    def _trainer(self, setting: TrlSetting, rows: Sequence[Row], scratch: str) -> SFTTrainer:
        set_seed(0)
        model = AutoModelForCausalLM.from_pretrained(
            self.model,
            dtype=torch.bfloat16 if self.precision == "bf16" else torch.float32,
            attn_implementation=setting.attention,
            **{"num_hidden_layers": self.num_layers} if self.num_layers else {},
        )
        settings = SFTConfig(
            scratch,
            num_train_epochs=1,
            bf16=self.precision == "bf16",
            use_cpu=True,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            **setting.options() | {"train_sampling_strategy": "sequential"},
        )
        lora = LoraConfig(
            task_type="CAUSAL_LM",
            r=self.adapter.rank,
            lora_alpha=self.adapter.alpha,
            target_modules="all-linear",
        )
        data = Dataset.from_list([row.columns for row in rows])
        return SFTTrainer(model, args=settings, train_dataset=data, peft_config=lora)


def logits_of_answers_only() -> AbstractContextManager[object]:
    """Has TRL compute its head as it does on a GPU. On a CPU it computes every token's logits."""
    return patch("trl.trainer.utils._use_triton", return_value=True)


class _Stopwatch(TrainerCallback):  # type: ignore[misc]
    """Adds up the steps of each turn. It leaves out the collating of their batches."""

    def __init__(self, shares: list[list[float]], report: Callable[[float], None]) -> None:
        self._shares, self._report = shares, report
        self._began_at = self._turn_s = 0.0

    def on_step_begin(self, *_: object, **__: object) -> None:
        self._began_at = time.process_time()

    def on_step_end(self, *_: object, **__: object) -> None:
        self._turn_s += self._shares[0].pop(0) * (time.process_time() - self._began_at)
        if not self._shares[0]:
            del self._shares[0]
            self._report(self._turn_s)
            self._turn_s = 0.0


def _batches(rows: Sequence[Row], setting: TrlSetting) -> list[Sequence[Row]]:
    if setting.padding == GROUPED:
        rows = _longest_first(rows)
    size = setting.batch_size
    return [rows[start : start + size] for start in range(0, len(rows), size)]


def _longest_first(rows: Sequence[Row]) -> list[Row]:
    return sorted(rows, key=lambda row: -row.num_tokens)


def _charged_share(batch: Sequence[Row], setting: TrlSetting) -> float:
    widths = [row.num_tokens for row in batch]
    return sum(widths) / (len(widths) * max(widths)) if setting.padding == GROUPED else 1.0
