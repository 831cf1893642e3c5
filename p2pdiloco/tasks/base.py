"""The interface of a task: a model, a trainer, an evaluation and an export.

A subclass must supply `trainer`, and overrides `score` if it has held-out data. The base class
builds the model, answers sample prompts, and writes the trained checkpoint with its tokenizer and
chat template.

An evaluation during training scores only the *standard sample*, a small fixed part of the held-out
data. A *sample share* is the size of another sample relative to that one, so the constant
`STANDARD_SAMPLE` is 1. `evaluate_part` stores the share on the task while it calls `score`, which
asks `num_to_score` or `part_of` how much to evaluate.

The learner process, `check` and `export` use tasks only through this interface.
"""

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from torch import Tensor
from transformers import GenerationConfig, PreTrainedModel, PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, defaults_in
from p2pdiloco.data.records import Example, Progress
from p2pdiloco.data.sharding.samples import texts_of
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.export import settings
from p2pdiloco.export.conventions import (
    CONVENTIONS_FILE,
    OWN_CONVENTIONS_FILE,
    ChatConventions,
    tokenizer_as_trained,
)
from p2pdiloco.export.origin import Origin
from p2pdiloco.export.same_tokens import differences, probes
from p2pdiloco.export.weights import (
    trained_model,
    write_beside_adapter,
    write_model,
    write_run_adapter,
)
from p2pdiloco.learn.evaluate import greedy_tokens
from p2pdiloco.learn.evaluation_cache import EvaluationCache
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss
from p2pdiloco.models.earlier import has_tokenizer
from p2pdiloco.models.frozen_base.streaming import streaming_layers
from p2pdiloco.models.hardware.accelerators import float_type, traits_of
from p2pdiloco.models.memory.fit import Fit, Precision, product_type
from p2pdiloco.models.presets import cast
from p2pdiloco.models.probes import probe_logits
from p2pdiloco.models.run_model import rebuild_model
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import STANDARD_SAMPLE, UNKNOWN_SIZE, HeldOutSize
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed

REPORTED_EXAMPLES_MAX = 10_000
"""The losses of this many examples take 200 kB, so those of several models fit one message."""


@dataclass(frozen=True, slots=True)
class Score:
    """The result of an evaluation on held-out data."""

    nats_per_token: float
    """The loss in the same unit as the training loss."""
    nats_per_byte: float
    """The loss in a unit that is comparable between tokenizers. It is NaN for images and pairs."""
    accuracy: float = math.nan
    """The share of examples that the model gets right; `TaskTraits.accuracy_name` names it."""
    num_examples: int = 0
    """The number of examples that were evaluated, or 0 if that is not known."""
    examples: Sequence[ExampleLoss] = ()
    """The loss of each example, in a fixed order. Their weighted mean is `nats_per_token`."""
    has_reused: bool = False
    """Whether some losses came from a cache. The evaluation's time then predicts no other's."""

    def reported_examples(self) -> tuple[ExampleLoss, ...]:
        """Returns `examples` in the compact form in which they are sent and stored.

        The result is empty if there are too many, if they are not finite, or if their mean is not
        `nats_per_token`, as when a subclass has replaced only that field. Models are then compared
        by their means.
        """
        if not (
            0 < len(self.examples) <= REPORTED_EXAMPLES_MAX and math.isfinite(self.nats_per_token)
        ):
            return ()
        if not math.isclose(mean_loss(self.examples), self.nats_per_token, rel_tol=1e-4):
            return ()
        return tuple(
            ExampleLoss(round(float(loss), 5), int(weight)) for loss, weight in self.examples
        )


@dataclass(frozen=True, slots=True)
class Prompt:
    """The start of an example, on which a person can compare two models."""

    tokens: tuple[int, ...]
    text: str
    answer_tokens_max: int


class Task(ABC):
    """One run's task on one peer. The defaults are those of a causal language model."""

    sample_share = 1.0
    """The share of the standard sample that `score` evaluates, at most 1. A task may ignore it, and
    then only takes longer."""
    _wanted_share = STANDARD_SAMPLE
    """Like `sample_share`, but it may be above 1."""

    def __init__(self, spec: RunSpec, files: RunFiles) -> None:
        self.spec = files.localized(spec)
        self.files = files
        self.on_export: Progress = lambda *_: None
        """Is called with the progress of `export` in writing the weights, starting with 0."""

    def model(self, precision: Precision = "float32", device: str = "cpu") -> PreTrainedModel:
        """Builds the run's model. The caller must still set its trained tensors."""
        return rebuild_model(self.spec, self.files, precision, device).model

    def fitted_model(self, fit: Fit, device: str) -> PreTrainedModel:
        """Builds `model` in the fit's precision, and leaves its streamed layers in RAM."""
        with streaming_layers(fit.num_streamed_layers):
            return self.model(fit.precision, device)

    def policy(self, precision: Precision = "float32", device: str = "cpu") -> PreTrainedModel:
        """Builds the run's model for generation.

        All weights that are not quantized are cast to the type in which matrices are multiplied.
        """
        model = self.model(precision, device if self.spec.adapter else "cpu")
        cast(model, float_type(product_type(precision, traits_of(device))))
        return model if self.spec.adapter else model.to(device)

    @abstractmethod
    def trainer(self, model: PreTrainedModel, node_key: str, device: str, fit: Fit) -> LocalModel:
        """Returns the loop that takes this node's inner steps.

        `node_key` seeds the order in which this node reads the data. `fit` holds the precision and
        the micro-batch size that suit the device.
        """

    def score(self, model: PreTrainedModel, *, thorough: bool = False) -> Score | None:
        """Evaluates the standard sample of the held-out data, or all of it if `thorough`.

        Returns None if the task has no held-out data.
        """
        return None

    def evaluate_part(self, model: PreTrainedModel, sample_share: float) -> Score | None:
        """Evaluates a fixed sample that is `sample_share` times as large as the standard one."""
        if sample_share > STANDARD_SAMPLE and sample_share >= self.held_out_size().whole_share:
            return self.score(model, thorough=True)
        self._wanted_share = sample_share
        self.sample_share = min(STANDARD_SAMPLE, sample_share)
        try:
            return self.score(model)
        finally:
            self._wanted_share = STANDARD_SAMPLE
            self.sample_share = STANDARD_SAMPLE

    def evaluate_once(
        self, model: PreTrainedModel, sample_share: float, digest: str
    ) -> Score | None:
        """Works like `evaluate_part`, but reuses what is known of the weights with this digest."""
        with self.evaluation_cache.of_model(digest, self.held_out_size().num_standard):
            score = self.evaluate_part(model, sample_share)
        if score and self.evaluation_cache.was_reused:
            return replace(score, has_reused=True)
        return score

    @cached_property
    def evaluation_cache(self) -> EvaluationCache:
        return EvaluationCache()

    def held_out_size(self) -> HeldOutSize:
        """Counts the held-out examples. If unknown, no sample exceeds the standard one."""
        return UNKNOWN_SIZE

    def num_to_score(self) -> int:
        """Returns how many held-out examples `score` evaluates, in a task that counts them."""
        return self.held_out_size().count(self._wanted_share)

    def part_of(self, count: int) -> int:
        """Returns how many of the sample's `count` items `score` evaluates; at least one."""
        return max(1, round(self.sample_share * count))

    def prefix_tokens(self) -> int:
        """Returns the usual length of the prefix that two examples have in common, in tokens."""
        return 0

    def tree_tokens(self) -> int:
        """Returns the usual size of the examples that are prefix trees, or 0 if there are none."""
        return 0

    def num_sample_tokens(self) -> int:
        """Returns the expected size of the standard sample, counted like a step's tokens, or 0 if
        unknown."""
        return 0

    def prompts(self) -> Iterator[Prompt]:
        """Yields held-out prompts in a fixed order, if the model learns to write text."""
        return iter(())

    def general_prompt(self) -> Prompt | None:
        """Returns an everyday question that is not from the run's data, if the base can chat."""
        return None

    def general_examples(self) -> list[Example]:
        """Returns the general chats that measure forgetting, if the base can chat."""
        return []

    def general_losses(self, model: PreTrainedModel) -> list[ExampleLoss]:
        """Returns the loss on each of the `general_examples`."""
        return []

    def answer(self, model: PreTrainedModel, prompt: Prompt, time_s: float) -> tuple[str, bool]:
        """Returns the greedy answer to a prompt, and whether a limit has cut it short."""
        return self.answers(model, [prompt], time_s)[0]

    def answers(
        self, model: PreTrainedModel, prompts: Sequence[Prompt], time_s: float
    ) -> list[tuple[str, bool]]:
        """Returns the result of `answer` for each of several prompts, all within `time_s`."""
        starts = [list(each.tokens) for each in prompts]
        length = self.spec.data.sequence_length
        # One token more than `length` fits, since the last one written is never an input.
        limits = [min(each.answer_tokens_max, length + 1 - len(each.tokens)) for each in prompts]
        written = self._written(model, prompts, limits, time_s)
        return [  # Decode with the prompt, since some tokenizers drop a leading space.
            (self._text_of(start + tokens)[len(self._text_of(start)) :], is_cut)
            for start, (tokens, is_cut) in zip(starts, written, strict=True)
        ]

    def _written(
        self, model: PreTrainedModel, prompts: Sequence[Prompt], limits: list[int], time_s: float
    ) -> list[tuple[list[int], bool]]:
        """Returns the tokens of each answer, and whether a limit has cut it short."""
        starts = [each.tokens for each in prompts]
        return greedy_tokens(model, starts, limits, self.end_tokens(), time_s)

    def _text_of(self, tokens: list[int]) -> str:
        return str(self.tokenizer.decode(tokens, skip_special_tokens=True))

    def probe(self, model: PreTrainedModel) -> Tensor:
        """Returns the logits for a fixed input, with which `check` compares a rebuilt model."""
        return probe_logits(model)

    def require_faithful(self, model: PreTrainedModel) -> None:  # noqa: B027
        """Lets `check` test the parts of the model that `probe` does not reach.

        Raises UserError if a node's results would differ from those of the original model.
        """

    def predictions(self, model: PreTrainedModel) -> bytes:
        """Returns the packed predictions on a shared probe batch, which gossip partners compare.

        The result is empty if the task has no such batch.
        """
        return b""

    @property
    def shard(self) -> int | None:
        """The training shard that the trainer is reading or waiting for, or None if it reads no
        shards."""
        return None

    @cached_property
    def tokenizer(self) -> PreTrainedTokenizerBase:
        return load_tokenizer(self.spec.data.tokenizer)

    def stored_examples(self) -> Sequence[Example]:
        """Returns some of the run's tokenized examples, if this peer holds any."""
        return ()

    @cached_property
    def conventions(self) -> ChatConventions:
        """What the training examples show about the model's prompts and answers.

        This is the record that was made with the shards. An empty record has no file.
        """
        # A record of private data is not among the run's files, but the peer may have its own.
        name = CONVENTIONS_FILE if listed(self.spec, CONVENTIONS_FILE) else OWN_CONVENTIONS_FILE
        if name == CONVENTIONS_FILE or (self.files.root / name).exists():
            return ChatConventions.model_validate_json((self.files.root / name).read_bytes())
        return ChatConventions()

    @cached_property
    def asking_tokenizer(self) -> PreTrainedTokenizerBase:
        """The tokenizer of the API and exports, whose template builds prompts as in training."""
        return tokenizer_as_trained(self.spec, self.tokenizer, self.conventions)

    def end_tokens(self) -> list[int]:
        """Returns the tokens with which the task teaches the model to stop."""
        return []

    def export(
        self,
        anchors: Sequence[Vector],
        folder: Path,
        precision: Precision = "float32",
        *,
        adapter_only: bool = False,
    ) -> list[str]:
        """Writes the run's checkpoint with these fragments as its weights. Returns warnings.

        `anchors` holds the merged values of each fragment. An adapter is added into the base's
        weights, unless `adapter_only` asks for the adapter by itself.
        """
        origin = Origin(self.spec, self.files)
        built, blocks_of = trained_model(self.spec, self.files, anchors)
        if adapter_only:
            write_run_adapter(built, self.spec, self.files, folder)
            write_beside_adapter(origin, folder)
        else:
            model, merge = built.merged(blocks_of)
            write_model(model, origin, folder, precision, merge, self.on_export)
        return self.write_settings(folder, built.model.generation_config)

    def write_settings(self, folder: Path, generation: GenerationConfig) -> list[str]:
        """Writes the run's end tokens, tokenizer and template into the checkpoint in `folder`.

        Returns warnings for the user.
        """
        tokenizer = copy.deepcopy(self.asking_tokenizer)
        ends = self.end_tokens()
        new_ends = settings.add_end_tokens(folder, generation, ends)
        if self.conventions.has_labels:
            settings.set_greedy(folder)
        # This is a token that ends the model's answers, but is not the tokenizer's end of text.
        end_of_turn = next((each for each in ends if each != tokenizer.eos_token_id), None)
        if end_of_turn in new_ends and "eos_token" not in str(tokenizer.chat_template):
            # Many programs stop only at the tokenizer's `eos_token`.
            tokenizer.eos_token = tokenizer.convert_ids_to_tokens(end_of_turn)
        warnings = self._write_tokenizer(tokenizer, folder)
        if new_ends and (folder / "adapter_config.json").exists():
            warnings.append(
                "peft stops where the base does, which is not where this model was taught to; "
                f"call generate() with eos_token_id={list(dict.fromkeys(ends))}"
            )
        return warnings

    def _write_tokenizer(self, tokenizer: PreTrainedTokenizerBase, folder: Path) -> list[str]:
        """Writes the tokenizer, unless the checkpoint's files already behave like it. Returns
        warnings."""
        spec = self.spec
        had_tokenizer = has_tokenizer(folder)
        if not had_tokenizer and spec.model.checkpoint is None:
            # Only a pretrained model has seen positions beyond the run's sequence length.
            tokenizer.model_max_length = spec.data.sequence_length
        ends = tokenizer.convert_ids_to_tokens(self.end_tokens())
        # Special tokens that the model has learnt to write must not be hidden when it is decoded.
        shown = set(self.conventions.special_tokens) - set(ends)
        texts = texts_of(self.stored_examples(), tokenizer)
        mismatches = differences(tokenizer, texts + probes(tokenizer), folder)
        is_replaced = bool(shown) or not had_tokenizer or any(mismatches)
        if is_replaced:
            settings.write_tokenizer(tokenizer, self.files.tokenizer, folder, shown)
        if had_tokenizer and self._changes_template():
            settings.replace_template(folder, tokenizer.chat_template)
        return list(differences(tokenizer, texts, folder)) if is_replaced else []

    def _changes_template(self) -> bool:
        """Returns whether the export's chat template may differ from the checkpoint's."""
        data = self.spec.data
        asking = self.asking_tokenizer
        if not asking.chat_template:
            return False
        return (
            bool(data.chat_template)
            or data.system is not None
            or asking.chat_template != self.tokenizer.chat_template
            or defaults_in(asking) != PromptDefaults()
        )
