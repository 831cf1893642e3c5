"""The task `text`: predict every token of documents.

The tasks `chat`, `dpo` and `pictures` extend it. Their examples mark which tokens are answers,
while those of `text` are windows of a fixed length.

The *standard sample* is the start of the held-out data, which most evaluations score (base.py). The
*general chats* are built-in everyday conversations, whose loss shows what a model has forgotten.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, partial
from statistics import fmean

import numpy as np
import torch
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from p2pdiloco.data.chat.general_chats import GeneralChat, general_chats
from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, defaults_in, with_defaults
from p2pdiloco.data.chat.row_defaults import thinking_off
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.samples import examples_in
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.data.sharding.stream import DealtStream, ShardStream
from p2pdiloco.learn.evaluate import example_losses, output_distributions
from p2pdiloco.learn.exact_match import Graded, loss_and_matches
from p2pdiloco.learn.inner_loop import InnerLoop, Stream
from p2pdiloco.learn.loss import Objective
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss
from p2pdiloco.learn.predictions import POSITIONS, pack_predictions
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.planning.evaluation import STANDARD_SAMPLE, HeldOutSize
from p2pdiloco.spec.files import HELD_OUT_SHARD, deck_of, shards_in, training_shards
from p2pdiloco.tasks.base import Prompt, Score, Task

SAMPLE_TOKENS = 3072
"""The standard sample ends with the example that reaches this many tokens: about two steps."""
OPENING_TOKENS = 32
CONTINUATION_TOKENS = 48
"""The lengths of a sample's prompt and of its continuation. A sentence or two of each shows what a
model has learnt."""
GENERAL_ANSWER_TOKENS = 48
"""The most tokens of the answer to the general prompt, which asks for one sentence."""


class TextTask(Task):
    """The task `text`, which learns from the run's shards or from the member's own."""

    _stream: ShardStream | None = None
    _dealt: DealtStream[Example] | None = None
    """Wraps `_stream` if the core divides the data among the members."""

    def batches(self, node_key: str) -> Stream:
        """Returns this node's endless stream of batches."""
        num_shards = len(training_shards(self.spec) or shards_in(self.files.data))
        self._stream = ShardStream(self.files.data, num_shards, self.spec.seed, node_key)
        self._dealt = DealtStream(self._stream) if deck_of(self.spec, node_key) else None
        return self._dealt or self._stream

    def objective(self, model: PreTrainedModel) -> Objective:
        """Returns the objective that collates this task's examples and computes their loss."""
        # Windows of text have neither a common prefix nor padding.
        return Objective(model, takes_trees=self.spec.traits.marks_answers)

    def trainer(self, model: PreTrainedModel, node_key: str, device: str, fit: Fit) -> InnerLoop:
        stream = self.batches(node_key)
        inner = self.spec.inner
        fragments = fragments_of(self.spec)
        objective = self.objective(model)
        return InnerLoop(model, stream, inner, fragments, device, fit=fit, objective=objective)

    @property
    def shard(self) -> int | None:
        turns = self._dealt.turns if self._dealt else ()
        return self._stream.wanted_shard(turns) if self._stream else None

    def score(self, model: PreTrainedModel, *, thorough: bool = False) -> Score:
        examples = list(self.held_out if thorough else self._held_out_sample())
        targets = [example.tokens[1:][example.is_target[1:]].tolist() for example in examples]
        num_bytes = sum(len(self.tokenizer.decode(tokens).encode()) for tokens in targets)
        losses, accuracy = self._loss_and_accuracy(model, examples)
        per_token = mean_loss(losses)
        per_byte = per_token * sum(map(len, targets)) / max(1, num_bytes)
        return Score(per_token, per_byte, accuracy, len(examples), losses)

    def held_out_size(self) -> HeldOutSize:
        num_standard = len(_first_examples(self.held_out, SAMPLE_TOKENS))
        can_cut = not self.spec.traits.marks_answers
        return HeldOutSize(num_standard, len(self.held_out), can_cut)

    def num_sample_tokens(self) -> int:
        # Larger samples are predicted from this one, whose few examples may not be typical.
        mean_targets = fmean(example.num_targets for example in self.held_out)
        return round(self.held_out_size().num_standard * mean_targets)

    def _loss_and_accuracy(
        self, model: PreTrainedModel, examples: list[Example]
    ) -> tuple[list[ExampleLoss], float]:
        if self._cuts_sample:
            return example_losses(model, examples), math.nan
        evaluate = partial(example_losses, model)
        return self.evaluation_cache.complete(examples, evaluate, ExampleLoss), math.nan

    def prompts(self) -> Iterator[Prompt]:
        return (self._opening(example.tokens) for example in self.held_out)

    def _opening(self, tokens: np.ndarray) -> Prompt:
        num = min(OPENING_TOKENS, len(tokens) // 2, (self.spec.data.sequence_length + 1) // 2)
        start = tokens[:num].tolist()
        return Prompt(tuple(start), self._text_of(start), CONTINUATION_TOKENS)

    def general_prompt(self) -> Prompt | None:
        if not self.general_examples():
            return None
        chat = general_chats()[0]
        tokens = chat.prompt_tokens(self._general_tokenizer)
        fits = 0 < len(tokens) < self.spec.data.sequence_length
        return Prompt(tuple(tokens), chat.question, GENERAL_ANSWER_TOKENS) if fits else None

    def general_examples(self) -> list[Example]:
        """Renders the general chats, and returns those that fit a sequence."""
        examples = (chat.opening(self._general_tokenizer) for chat in self._general_chats())
        length = self.spec.data.sequence_length
        return [each for each in examples if each and len(each.tokens) <= length]

    def general_losses(self, model: PreTrainedModel) -> list[ExampleLoss]:
        examples = self.general_examples()
        return [each.loss for each in self._loss_and_matches(model, examples)] if examples else []

    @cached_property
    def _general_tokenizer(self) -> PreTrainedTokenizerBase:
        """The tokenizer for the general chats. It builds prompts as the export does, but with
        thinking off, since their answers are too short for that."""
        asking = self.asking_tokenizer
        system = defaults_in(asking).system
        return with_defaults(asking, PromptDefaults(system, thinking_off(asking)))

    def _general_chats(self) -> Sequence[GeneralChat]:
        """Returns no chats for a new model or one without a template, which has none to forget."""
        can_chat = self.spec.model.checkpoint and self.tokenizer.chat_template
        # Only a fast tokenizer tells which token begins the answer.
        return general_chats() if can_chat and self.tokenizer.is_fast else ()

    def _loss_and_matches(self, model: PreTrainedModel, examples: list[Example]) -> list[Graded]:
        return loss_and_matches(model, examples, self.spec.data.sequence_length)

    def predictions(self, model: PreTrainedModel) -> bytes:
        if self.spec.data.source == "own":
            return b""  # Predictions would reveal the member's own text.
        return pack_predictions(output_distributions(model, self._probe()))

    def end_tokens(self) -> list[int]:
        end = self.tokenizer.eos_token_id
        return [] if end is None else [end]

    def stored_examples(self) -> Sequence[Example]:
        return examples_in(self.files.data)

    @cached_property
    def held_out(self) -> Shard:
        return Shard(self.files.data / HELD_OUT_SHARD)

    @property
    def _cuts_sample(self) -> bool:
        """Whether a sample smaller than the standard one is cut by tokens instead of by examples.

        That is so for windows of text, of which the standard sample has only a few.
        """
        return not self.spec.traits.marks_answers and self.sample_share < STANDARD_SAMPLE

    def _held_out_sample(self) -> list[Example]:
        """Returns the examples that `score` evaluates."""
        if not self._cuts_sample:
            return list(self.held_out[: self.num_to_score()])
        sample = _first_examples(self.held_out, SAMPLE_TOKENS)
        num_tokens = self.part_of(sum(len(example.tokens) for example in sample))
        *others, last = _first_examples(sample, num_tokens)
        length = max(2, num_tokens - sum(len(example.tokens) for example in others))
        return [*others, Example(last.tokens[:length], last.is_target[:length])]

    def _probe(self) -> torch.Tensor:
        return torch.tensor(self.held_out[0].tokens[:-1][: 4 * POSITIONS])[None]


def _first_examples(examples: Iterable[Example], num_tokens: int) -> list[Example]:
    """Returns the shortest prefix of `examples` with `num_tokens` tokens, or else all of them."""
    first = []
    for example in examples:
        first.append(example)
        num_tokens -= len(example.tokens)
        if num_tokens <= 0:
            break
    return first
