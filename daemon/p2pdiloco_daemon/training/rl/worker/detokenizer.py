"""Tokenizes the prompts of API requests, and decodes their answers.

A `Detokenizer` converts in both directions. `OpenCompletion` streams one answer's text, and holds
back any ending that may yet become a stop string or a tool call.

A request can *force* a tool call. Its prompt then ends with the start of that call, which the model
can only complete.
"""

import json
from array import array
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from pydantic import JsonValue
from transformers import GenerationConfig

from p2pdiloco.learn.text import ByteTokenizer, Tokenizer
from p2pdiloco.rollout.prompting import Prompter, end_tokens_of
from p2pdiloco.rollout.tool_calls import ToolFormat
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.training.rl.worker.messages import Submit

_NO_CHATS = "the model has no chat template; use /v1/completions, or train an instruct model"


@dataclass(frozen=True, slots=True)
class ChatTools:
    """Finds the tool calls in the answer to one chat."""

    format: ToolFormat
    tools: Sequence[JsonValue]
    begun: str = ""
    """The start of a forced call, which is already part of the prompt."""
    closing: str = ""
    """The rest of that call after its arguments, for an answer that ends with them."""

    def plain_part(self, text: str) -> str:
        """Returns the start of an unfinished answer that cannot turn out to be part of a call."""
        # After a forced start, or if no mark announces a call, the whole answer may be a call.
        mark = "" if self.begun else self.format.mark
        if not mark:
            return ""
        before_mark = text.partition(mark)[0]
        return text[: _before_partial(before_mark, [mark])].rstrip()

    def split(self, text: str) -> tuple[str, list[JsonValue]]:
        """Returns the content of a finished answer, and the functions that it calls."""
        message = self.format.message(self.begun + text, self.tools)
        calls = message.get("tool_calls")
        if self.closing and not calls:
            closed = self.format.message(self.begun + text + self.closing, self.tools)
            calls = closed.get("tool_calls")
            if calls:
                message = closed
        entries = calls if isinstance(calls, list) else []
        return str(message["content"]), [e["function"] for e in entries if isinstance(e, dict)]


@dataclass(frozen=True, slots=True)
class Prompt:
    """An encoded prompt, with what is needed to parse tool calls in its answer."""

    tokens: Sequence[int]
    calling: ChatTools | None = None
    arguments_schema: str = ""
    """The JSON schema of a forced call's arguments, if the prompt ends just before them."""


@dataclass(frozen=True)
class Detokenizer:
    """Encodes and decodes for a tokenizer without special tokens, such as bytes."""

    tokenizer: Tokenizer = field(default_factory=ByteTokenizer)

    @property
    def chats(self) -> bool:
        return False

    @property
    def end_tokens(self) -> frozenset[int]:
        return frozenset()

    def prompt(self, command: Submit, tokens_max: int | None = None) -> Prompt:
        """Encodes a request's prompt. Raises ValueError with the cause if the model cannot take
        it, and may raise PromptTooLong if it has more than `tokens_max` tokens."""
        if command.chat:
            return self._chat(command.chat, tokens_max)
        if command.prompt:
            return Prompt(self._encode(command.prompt, tokens_max))
        return Prompt(array("i", command.prompt_tokens))

    def decode(self, tokens: Sequence[int]) -> str:
        """Returns the text of tokens that follow others, without a last end token."""
        return self.tokenizer.decode(tokens)

    def _encode(self, text: str, tokens_max: int | None) -> list[int]:
        return [int(token) for token in self.tokenizer.encode(text.encode())]

    def _chat(self, chat: str, tokens_max: int | None) -> Prompt:
        raise ValueError(_NO_CHATS)


@dataclass(frozen=True, kw_only=True)
class ModelDetokenizer(Detokenizer):
    """Encodes and decodes with a model's own tokenizer."""

    prompter: Prompter

    @property
    def chats(self) -> bool:
        return bool(self.prompter.tokenizer.chat_template)

    @property
    def end_tokens(self) -> frozenset[int]:
        return self.prompter.end_tokens

    def decode(self, tokens: Sequence[int]) -> str:
        return self.prompter.decode(tokens)

    def _encode(self, text: str, tokens_max: int | None) -> list[int]:
        return self.prompter.text_prompt(text, tokens_max)

    def _chat(self, chat: str, tokens_max: int | None) -> Prompt:
        if not self.chats:
            raise ValueError(_NO_CHATS)
        asked = json.loads(chat)
        tools = asked["tools"]
        forced = asked["forced"]  # a function's name, "" for any function, or None
        arguments = asked.get("arguments")
        tokens = self.prompter.chat_prompt(asked["messages"], tools, arguments, tokens_max)
        if not tools:
            return Prompt(tokens)
        tool_format = self.prompter.tool_format
        around = tool_format.around_arguments(forced) if forced else None
        if around:
            begun, closing = around
            tokens += self.prompter.continuation(begun.rstrip(" "))  # a space joins the next token
            calling = ChatTools(tool_format, tools, begun, closing)
            return Prompt(tokens, calling, _arguments_schema(tools, forced))
        begun = "" if forced is None else tool_format.opening + forced
        return Prompt(
            tokens + self.prompter.continuation(begun), ChatTools(tool_format, tools, begun)
        )


def detokenizer_of(task: Task, generation: GenerationConfig | None) -> Detokenizer:
    """Returns the task's detokenizer. A new model's generation settings are only its architecture's
    defaults, and are not used."""
    spec = task.spec
    assert spec.genesis
    if spec.data.tokenizer == "bytes":
        return Detokenizer()
    signed = spec.genesis.manifest.end_tokens
    ends = signed or end_tokens_of(task.tokenizer, generation if spec.model.checkpoint else None)
    prompter = Prompter(task.asking_tokenizer, ends, fixes_date=spec.traits.rolls_out)
    return ModelDetokenizer(prompter=prompter)


class OpenCompletion:
    """Decodes a completion incrementally, and finds its stop strings and tool calls."""

    def __init__(self, detokenizer: Detokenizer, command: Submit, prompt: Prompt) -> None:
        self.prompt_tokens = len(prompt.tokens)
        self.is_stopped = False
        self.calls: list[JsonValue] = []
        """The tool calls, known once the completion has ended."""
        self._decode = detokenizer.decode
        self._stops: list[str] = json.loads(command.stops)
        self._spells_tokens = command.spells_tokens
        self._calling = prompt.calling
        self._tokens: list[int] = []
        self._shown = ""

    def extend(self, tokens: Sequence[int], *, is_last: bool) -> tuple[int, str]:
        """Returns how many of the tokens belong to the completion, and the text to emit."""
        before = len(self._tokens)
        self._tokens += tokens
        text = self._decode(self._tokens)
        if any(stop in text for stop in self._stops):
            return self._stop_in(before)
        new_text = self._finish(text) if is_last else self._show(self._stable(text))
        return len(tokens), new_text

    def token_texts(self, tokens: Sequence[int]) -> list[str]:
        """Returns each token's text, or nothing unless the request asks for that."""
        return [self._decode([token]) for token in tokens] if self._spells_tokens else []

    def _stop_in(self, before: int) -> tuple[int, str]:
        """Cuts at the first token after `before` that completes a stop string."""
        for end in range(before + 1, len(self._tokens) + 1):
            text = self._decode(self._tokens[:end])
            ends = [text.find(stop) for stop in self._stops if stop in text]
            if ends:
                break
        self.is_stopped = True
        return end - before, self._finish(text[: min(ends)])

    def _stable(self, text: str) -> str:
        """Returns the text without a partial character, partial stop string or possible call."""
        text = text.rstrip("\N{REPLACEMENT CHARACTER}")
        text = text[: _before_partial(text, self._stops)]
        return self._calling.plain_part(text) if self._calling else text

    def _finish(self, text: str) -> str:
        if self._calling:
            text, self.calls = self._calling.split(text)
        return self._show(text)

    def _show(self, text: str) -> str:
        """Returns the part of the text that has not been emitted yet, and marks it as emitted."""
        new = text[len(self._shown) :]
        self._shown += new
        return new


def _arguments_schema(tools: Sequence[Mapping[str, Any]], name: str) -> str:
    """Returns the schema of a function's arguments. If it lists parameters, it allows no others."""
    functions = (tool["function"] for tool in tools)
    parameters = next(each["parameters"] for each in functions if each["name"] == name)
    implied = {"type": "object", "additionalProperties": not parameters.get("properties")}
    return json.dumps(implied | parameters, ensure_ascii=False)


def _before_partial(text: str, marks: Sequence[str]) -> int:
    """Returns the length of the text, without any ending that could be the start of a mark."""
    starts = (mark[:length] for mark in marks for length in range(1, len(mark)))
    return len(text) - max((len(start) for start in starts if text.endswith(start)), default=0)
