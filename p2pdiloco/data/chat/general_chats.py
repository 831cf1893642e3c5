"""A few everyday chats in several languages, which show what a model has forgotten in training.

They were written for this project, and no run trains on them. `forgetting_of` judges a
model's loss on them.
"""

import json
from functools import cache
from importlib.resources import files
from typing import NamedTuple

import numpy as np
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import try_template
from p2pdiloco.data.records import Example, Message


class GeneralChat(NamedTuple):
    """A question, and a short answer that opens as most good answers would."""

    question: str
    answer: str

    def prompt_tokens(self, tokenizer: PreTrainedTokenizerBase) -> list[int]:
        """Returns the prompt that asks the question. It is empty if the template refuses it."""
        text = try_template(tokenizer, [{"role": "user", "content": self.question}], prompt=True)
        return list(tokenizer.encode(text or "", add_special_tokens=False))

    def opening(self, tokenizer: PreTrainedTokenizerBase) -> Example | None:
        """Returns the chat up to the first token of its answer, which is the only target.

        Whatever the template writes before that token, such as an empty think block, is context.
        The result is None if the template refuses the chat or leaves the answer out.
        """
        messages: list[Message] = [
            {"role": "user", "content": self.question},
            {"role": "assistant", "content": self.answer},
        ]
        text = try_template(tokenizer, messages) or ""
        start = text.rfind(self.answer)
        if start <= 0:
            return None
        encoding = tokenizer(text, add_special_tokens=False)
        index = encoding.char_to_token(start)
        if not index:
            return None
        tokens = np.array(encoding.input_ids[: index + 1], np.int64)
        return Example(tokens, np.arange(len(tokens)) == index)


@cache
def general_chats() -> tuple[GeneralChat, ...]:
    """Returns the chats. The first one also serves as a sample prompt."""
    text = files(__package__).joinpath("general_chats.jsonl").read_text(encoding="utf-8")
    return tuple(GeneralChat(**json.loads(line)) for line in text.splitlines())
