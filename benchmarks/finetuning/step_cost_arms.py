"""The arms of `benchmarks.finetuning.step_cost`.

Each is a function that does its work in turns, and reports the CPU seconds of each. The first turn
is one step that warms it up. The others are the run's first examples, the same for all arms.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks.finetuning.sft_baseline import labelled_rows
from benchmarks.finetuning.step_cost_cases import Case
from benchmarks.finetuning.trl_setting import TrlSetting
from benchmarks.finetuning.trl_steps import Row, TrlSteps, logits_of_answers_only
from p2pdiloco.data.records import Example
from p2pdiloco.models.hardware.accelerators import activate
from p2pdiloco.models.memory.fit import Device, Fit, Precision, Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.text import TextTask
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors

NODE_KEY = "node"
FREE_BYTES = 16 * 10**9
"""Our learner plans for so much memory, whatever else runs on the machine."""
PRODUCT_TOKENS, PRODUCT_BYTES = 512, 128 * 10**6
"""The products are timed on so many tokens, and on enough layers to exceed the CPU's caches."""

Report = Callable[[float], None]


@dataclass(frozen=True, slots=True)
class Arms:
    """The arms for one case, whose run has been built in `directory`."""

    case: Case
    spec: RunSpec
    directory: Path
    precision: Precision

    def fit(self) -> Fit:
        """Returns the fit that our learner plans for one thread."""
        prefix_tokens = self._task().prefix_tokens()
        device = Device(FREE_BYTES, self.precision, cpu_threads=1, prefix_tokens=prefix_tokens)
        return plan_fit(self.spec, device, Preferences())

    def ours(self, batch_size: int, report: Report) -> None:
        """Takes the steps of a node's learner, steered to the batch."""
        activate("cpu", is_exact=False)
        task, fit, turns = self._task(), self.fit(), self._turns()
        model = task.model(fit.precision)
        set_weights(model, self.spec, genesis_anchors(self.directory, self.spec))
        trainer = task.trainer(model, NODE_KEY, "cpu", fit)
        trainer.tune_kernels(time.process_time)
        trainer.steer(1.0, batch_size // self.spec.inner.step_examples)
        start = trainer.cursor
        for index, examples in enumerate([turns[0][:batch_size], *turns]):
            began_at = time.process_time()
            num_targets = sum(trainer.step().tokens for _ in range(len(examples) // batch_size))
            spent_s = time.process_time() - began_at
            assert num_targets == sum(each.num_targets for each in examples), "it drew others"
            report(spent_s)
            if index == 0:
                trainer.cursor = start

    def screen_trl(self) -> dict[TrlSetting, float]:
        """Returns the costs of the settings that were tried on the first turn, the lowest first."""
        return self._trl_steps().screen(self.case.candidates, self._rows()[0])

    def trl(self, setting: TrlSetting, report: Report) -> None:
        """Takes the steps of `SFTTrainer` or `DPOTrainer`."""
        self._trl_steps().run(setting, self._rows(), report)

    def trl_as_on_gpu(self, setting: TrlSetting, report: Report) -> None:
        """Does the same with a saving that TRL makes only on a GPU."""
        with logits_of_answers_only():
            self.trl(setting, report)

    def products(self, report: Report) -> None:
        """Multiplies by the layers' frozen matrices alone, and scales that to every token of a
        turn: forward and backward, and for DPO once more for the reference."""
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(self.case.model))
        dtype = torch.bfloat16 if self.precision == "bf16" else torch.float32
        layers = model.model.layers
        shapes = [each.shape for each in layers[0].parameters() if each.dim() == 2]
        layer_bytes = sum(shape.numel() for shape in shapes) * dtype.itemsize
        num_layers = min(len(layers), -(-PRODUCT_BYTES // layer_bytes))
        weights = [torch.randn(shape, dtype=dtype) for shape in shapes * num_layers]
        inputs = {width: torch.randn(PRODUCT_TOKENS, width, dtype=dtype) for _, width in shapes}
        scale = len(layers) / num_layers * (1.5 if self.case.task == "dpo" else 1.0)
        for num_tokens in (0, *self.turn_tokens()):
            began_at = time.process_time()
            for weight in weights:
                torch.mm(torch.mm(inputs[weight.shape[1]], weight.T), weight)
            report((time.process_time() - began_at) * scale * num_tokens / PRODUCT_TOKENS)

    def turn_tokens(self) -> list[int]:
        """Returns the tokens of each turn. Both sides of a pair count in full."""
        return [
            sum(len(side.tokens) for example in turn for side in self._sides(example))
            for turn in self._turns()
        ]

    def _task(self) -> TextTask:
        task = open_task(self.spec, RunFiles.in_directory(self.directory))
        assert isinstance(task, TextTask)
        return task

    def _turns(self) -> list[list[Example]]:
        stream = self._task().batches(NODE_KEY)
        return [
            list(stream.next_batch(self.case.turn_examples)) for _ in range(self.case.num_turns)
        ]

    def _sides(self, example: Example) -> Sequence[Example]:
        return example.sequences(self.spec.traits.num_sequences)

    def _rows(self) -> list[list[Row]]:
        """Returns the turns for TRL. `DPOTrainer` takes no tokens, so it gets their text."""
        decode = self._task().tokenizer.decode

        def row(example: Example) -> Row:
            if self.case.task != "dpo":
                return Row(labelled_rows([example])[0], len(example.tokens))
            chosen, rejected = (side.tokens for side in self._sides(example))
            start = example.is_target.argmax()
            parts = {
                "prompt": chosen[:start],
                "chosen": chosen[start:],
                "rejected": rejected[start:],
            }
            texts = {name: decode(tokens) for name, tokens in parts.items()}
            return Row(texts, max(len(chosen), len(rejected)))

        return [[row(example) for example in turn] for turn in self._turns()]

    def _trl_steps(self) -> TrlSteps:
        assert self.spec.adapter
        return TrlSteps(self.case.model, self.spec.adapter, self.precision)
