"""The formats that use a model's special tokens and chat template.

A format turns an environment's text into tokens, and the model's answer into text (formats.py).
`rl.format` names one of three. "chat" applies the chat template, "text" joins plain text, and
"line" is like "text", except that a line break also ends an answer.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.records import Message
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco.spec import DataSpec, RlSpec
from p2pdiloco.tasks.rl.environments import Completion, Dialogue, Observed, Replied
from p2pdiloco.tasks.rl.formats import Format, as_message, text_of, words_of


@dataclass(frozen=True, slots=True)
class TextFormat:
    """A format that joins all turns into one plain text, for a model not tuned for chats."""

    prompter: Prompter
    hidden: frozenset[int] = frozenset()
    """The special tokens that an answer's text leaves out, as in TRL."""

    def opening(self, dialogue: Dialogue) -> list[int]:
        return self.prompter.text_prompt(text_of(dialogue.prompt))

    def completion(self, dialogue: Dialogue, tokens: Sequence[int]) -> tuple[str, Message]:
        return as_message(self.prompter.decode([t for t in tokens if t not in self.hidden]))

    def reply(
        self, dialogue: Dialogue, completion: Completion, reply: Observed | Replied
    ) -> list[int]:
        return self.prompter.continuation(text_of(words_of(reply)))

    def decode(self, tokens: Sequence[int]) -> str:
        return self.prompter.decode(tokens)


@dataclass(frozen=True, slots=True)
class ChatFormat:
    """A format that applies the chat template. The environment's plain text is a user's message."""

    prompter: Prompter
    hidden: frozenset[int] = frozenset()
    """The special tokens that an answer's text leaves out. With tools they stay, since they may
    mark calls."""

    def opening(self, dialogue: Dialogue) -> list[int]:
        return self.prompter.task_prompt(_messages_of(dialogue.prompt), dialogue.tools)

    def completion(self, dialogue: Dialogue, tokens: Sequence[int]) -> tuple[str, Message]:
        text = self.prompter.decode([t for t in tokens if dialogue.tools or t not in self.hidden])
        return text, self.prompter.message(text, dialogue.tools)

    def reply(
        self, dialogue: Dialogue, completion: Completion, reply: Observed | Replied
    ) -> list[int]:
        """Returns the tokens between this answer and the next. Earlier turns are left out of the
        rendering, so its cost does not grow with them."""
        return self.prompter.chat_continuation(
            [*_messages_of(dialogue.prompt), completion.message],
            _messages_of(words_of(reply)),
            dialogue.tools,
            has_end_token=completion.tokens[-1] in self.prompter.end_tokens,
        )

    def decode(self, tokens: Sequence[int]) -> str:
        return self.prompter.decode(tokens)


def format_name(rl: RlSpec, tokenizer: PreTrainedTokenizerBase) -> str:
    """Returns `rl.format`, or its default for this task and tokenizer."""
    if rl.format:
        return rl.format
    if not rl.code:
        return "line"
    return "chat" if tokenizer.chat_template else "text"


@cache
def open_format(
    data: DataSpec, rl: RlSpec, end_tokens: tuple[int, ...]
) -> tuple[Format, frozenset[int]]:
    """Returns the run's format, and the tokens that end an answer.

    Raises UserError if the model does not support the format.
    """
    prompter = Prompter(load_tokenizer(data.tokenizer), end_tokens)
    name = format_name(rl, prompter.tokenizer)
    if name == "line":
        return TextFormat(prompter), prompter.end_tokens | prompter.line_break_tokens()
    if name == "chat" and not prompter.tokenizer.chat_template:
        raise UserError(
            'rl.format "chat" needs a chat template, and the tokenizer has none; use an instruct '
            'model, name a Jinja file in data.chat_template, or set rl.format = "text"'
        )
    if not end_tokens:
        raise UserError(
            f'rl.format "{name}" needs an end token, and the model has none; set rl.format = "line"'
        )
    added = prompter.tokenizer.added_tokens_decoder
    hidden = frozenset(token for token, each in added.items() if each.special) - prompter.end_tokens
    format_class = ChatFormat if name == "chat" else TextFormat
    return format_class(prompter, hidden), prompter.end_tokens


def _messages_of(words: str | Sequence[Message]) -> Sequence[Message]:
    return [{"role": "user", "content": words}] if isinstance(words, str) else words
