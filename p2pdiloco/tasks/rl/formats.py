"""Formats, which turn an environment's text into tokens, and the policy's tokens into text.

Their methods raise ValueError, with the cause, for text or messages that the format cannot express.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pdiloco.data.records import Message
from p2pdiloco.learn.text import Tokenizer
from p2pdiloco.tasks.rl.environments import Completion, Dialogue, Observed, Replied


class Format(Protocol):
    """The conversion between an environment's text or messages and a model's tokens."""

    def opening(self, dialogue: Dialogue) -> list[int]:
        """Returns the tokens before the first answer."""

    def completion(self, dialogue: Dialogue, tokens: Sequence[int]) -> tuple[str, Message]:
        """Returns the answer as text, and as the assistant's message."""

    def reply(
        self, dialogue: Dialogue, completion: Completion, reply: Observed | Replied
    ) -> list[int]:
        """Returns the tokens between this answer and the next."""

    def decode(self, tokens: Sequence[int]) -> str:
        """Returns the text of any tokens, for people to read."""


@dataclass(frozen=True, slots=True)
class BareFormat:
    """A format that encodes each text by itself, without special tokens. It is exact for bytes."""

    tokenizer: Tokenizer

    def opening(self, dialogue: Dialogue) -> list[int]:
        return self._encode(text_of(dialogue.prompt))

    def completion(self, dialogue: Dialogue, tokens: Sequence[int]) -> tuple[str, Message]:
        return as_message(self.tokenizer.decode(tokens))

    def reply(
        self, dialogue: Dialogue, completion: Completion, reply: Observed | Replied
    ) -> list[int]:
        return self._encode(text_of(words_of(reply)))

    def decode(self, tokens: Sequence[int]) -> str:
        return self.tokenizer.decode(tokens)

    def _encode(self, text: str) -> list[int]:
        return [int(token) for token in self.tokenizer.encode(text.encode())]


def as_message(text: str) -> tuple[str, Message]:
    return text, {"role": "assistant", "content": text}


def words_of(reply: Observed | Replied) -> str | Sequence[Message]:
    return reply.text if isinstance(reply, Observed) else reply.messages


def text_of(words: str | Sequence[Message]) -> str:
    if not isinstance(words, str):
        raise ValueError('messages need a model with a chat template, and rl.format = "chat"')
    return words
