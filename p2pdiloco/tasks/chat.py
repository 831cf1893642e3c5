"""The task `chat`: predict the assistant's turns of conversations.

The template is applied and the answers are marked when the shards are made (`data/chat/`), so
steps and evaluations are those of text with fewer targets.
"""

import math
from collections.abc import Iterator
from functools import cached_property, partial
from statistics import median, median_low

from transformers import PreTrainedModel

from p2pdiloco.data.chat.rendering import end_of_turn_ids, try_template
from p2pdiloco.data.records import Example
from p2pdiloco.learn.exact_match import Graded
from p2pdiloco.learn.layout import usual_prefix
from p2pdiloco.learn.paired_losses import ExampleLoss
from p2pdiloco.planning.evaluation import ANSWER_TOKENS_MIN
from p2pdiloco.tasks.base import Prompt
from p2pdiloco.tasks.text import TextTask

ANSWER_TOKENS = 256
"""The most tokens of a sample answer. A worked answer fits, and so does a paragraph or two."""
ANSWER_ROOM = 3
"""A sample answer may be this many times as long as the data's own."""
SHORT_ANSWER_TOKENS = 32
"""The longest median answer for which exact match is reported: a label, a fact or a query.

A longer answer is rarely right in only one wording.
"""
PREFIX_EXAMPLES = 16
"""The number of held-out examples from which the usual length of the common prefix is estimated."""
QUESTION_MARKER = "7305918264"
"""A placeholder for the question, used to find the text that a template writes around it."""


class ChatTask(TextTask):
    """The task `chat`. Its export stops at the end of a turn, even if the checkpoint did not."""

    def end_tokens(self) -> list[int]:
        return [*super().end_tokens(), *end_of_turn_ids(self.tokenizer)]

    def prefix_tokens(self) -> int:
        return usual_prefix(self.held_out[:PREFIX_EXAMPLES])

    def tree_tokens(self) -> int:
        sizes = [len(each.tokens) for each in self.held_out[:PREFIX_EXAMPLES] if each.forks]
        return median_low(sizes) if sizes else 0

    def prompts(self) -> Iterator[Prompt]:
        """Yields each held-out conversation up to its first answer."""
        before, _, after = self._frame.partition(QUESTION_MARKER)
        for example in self.held_out:
            start = example.tokens[: 1 + example.is_target[1:].argmax()].tolist()
            text = self._text_of(start).removeprefix(before).removesuffix(after)
            room = max(ANSWER_TOKENS_MIN, ANSWER_ROOM * example.num_targets)
            yield Prompt(tuple(start), text, min(ANSWER_TOKENS, room))

    def _loss_and_accuracy(
        self, model: PreTrainedModel, examples: list[Example]
    ) -> tuple[list[ExampleLoss], float]:
        grade = partial(self._loss_and_matches, model)
        graded = self.evaluation_cache.complete(examples, grade, Graded)
        losses = [each.loss for each in graded]
        matches = sum(each.is_match for each in graded)
        are_short = median(each.num_targets for each in examples) <= SHORT_ANSWER_TOKENS
        return losses, matches / len(examples) if are_short else math.nan

    @cached_property
    def _frame(self) -> str:
        """The text that the template writes around a question, which is removed from displayed
        prompts."""
        question = [{"role": "user", "content": QUESTION_MARKER}]
        text = try_template(self.tokenizer, question, prompt=True)
        if text is None:  # The template needs more, such as a system message.
            return ""  # Prompts are then shown whole.
        return self._text_of(self.tokenizer.encode(text, add_special_tokens=False))
