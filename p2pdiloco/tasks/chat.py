"""The task `chat`: predict the assistant's turns of conversations.

The template is applied and the answers are marked when the shards are made (`data/chat.py`), so
steps and scores are those of text with fewer targets.
"""

from collections.abc import Iterator
from functools import cached_property

from p2pdiloco.data.chat import RENDER_ERRORS, end_of_turn_ids
from p2pdiloco.tasks.base import Prompt
from p2pdiloco.tasks.text import TextTask

ANSWER_TOKENS = 160
"""Enough for a worked answer, and six of them still fit a screen."""
_MARKER = "7305918264"


class ChatTask(TextTask):
    """Its export stops at the end of a turn, even if the checkpoint did not."""

    def end_tokens(self) -> list[int]:
        return [*super().end_tokens(), *end_of_turn_ids(self.tokenizer)]

    def prompts(self) -> Iterator[Prompt]:
        """Each is a conversation up to its first answer."""
        before, _, after = self._frame.partition(_MARKER)
        for example in self.held_out:
            start = example.tokens[: 1 + example.is_target[1:].argmax()].tolist()
            text = self._text_of(start).removeprefix(before).removesuffix(after)
            yield Prompt(tuple(start), text, ANSWER_TOKENS)

    @cached_property
    def _frame(self) -> str:
        """The text that the template writes around a lone question, which a reader is spared."""
        question = [{"role": "user", "content": _MARKER}]
        try:
            text = self.tokenizer.apply_chat_template(
                question, add_generation_prompt=True, tokenize=False
            )
        except RENDER_ERRORS:  # it needs more, such as a system message, so prompts are shown whole
            return ""
        return self._text_of(self.tokenizer.encode(str(text), add_special_tokens=False))
