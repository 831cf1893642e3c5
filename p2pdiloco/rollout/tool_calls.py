"""Writes tools into a prompt, and parses their calls, in a model's own format.

A chat template does not declare how it treats tools. `ToolFormat` finds out by rendering short
probe chats with made-up words. It then looks for those in the text, to see which the template shows
and which it ignores.

Calls are parsed by the tokenizer's `response_template` if it has one, and otherwise by the syntax
in which the chat template writes them. Either parser must read a probe call back exactly.

If a template ignores tools, they are written as text in the form that Hermes made common: a list in
the system message, calls in `<tool_call>` tags, and results as a user's message in
`<tool_response>` tags.
"""

import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from itertools import groupby
from typing import Protocol

from pydantic import JsonValue
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import RENDER_ERRORS
from p2pdiloco.data.records import Message
from p2pdiloco.rollout.call_syntax import (
    CALLS_MAX,
    KEY,
    NAME,
    OTHER_KEY,
    OTHER_VALUE,
    VALUE,
    Call,
    CallSyntax,
    without_shared_start,
)

ANSWER_CHARACTERS_MAX = 1 << 17
"""A longer answer, of some 30,000 tokens, is not searched for calls."""
ID_CHARACTERS = 9
"""The length of a call's id. Mistral's templates accept no other length."""

_INSTRUCTIONS = """You can call these functions:
<tools>
{tools}
</tools>

To call one, write:
<tool_call>
{{"name": <function name>, "arguments": <JSON object>}}
</tool_call>"""

_QUESTION = "qu73059"
_ANSWER = "an73059"
"""Made-up words for the probe chats. call_syntax.py has those of the probe call."""
_ASKED: Message = {"role": "user", "content": _QUESTION}
_ANSWERED: Message = {"role": "assistant", "content": _ANSWER}
_PROBE = Call(NAME, {KEY: VALUE, OTHER_KEY: OTHER_VALUE})
_TYPED_PROBE = Call(NAME, {KEY: "7", OTHER_KEY: 7})
"""A call that reads back only if the parser tells the string "7" from the number 7."""
_JSON_ARGUMENTS = re.compile(rf'\{{\s*"{KEY}"\s*:\s*"{VALUE}"\s*\}}')
"""Matches the JSON object {KEY: VALUE}, with any white space."""
_SCHEMAS: JsonValue = {
    KEY: {"type": "string", "description": "A text."},
    OTHER_KEY: {"type": "integer", "description": "A number."},
}
_PARAMETERS: JsonValue = {"type": "object", "properties": _SCHEMAS, "required": [KEY, OTHER_KEY]}
_TOOLS: list[JsonValue] = [
    {
        "type": "function",
        "function": {"name": NAME, "description": "A probe.", "parameters": _PARAMETERS},
    }
]


class Render(Protocol):
    """A function that renders messages as text."""

    def __call__(
        self, messages: Sequence[Message], tools: Sequence[JsonValue], *, opens_turn: bool
    ) -> str:
        """Applies the chat template. Raises ValueError if the template refuses the messages.

        With `opens_turn`, the text ends with the header of the assistant's next turn.
        """


class _Reader(Protocol):
    """A parser that splits an answer into its text and its calls. Calls begin with `mark`."""

    mark: str

    def read(self, text: str, tools: Sequence[JsonValue]) -> tuple[str, list[Call]]: ...


class ToolFormat:
    """A model's format of tool calls. `ends` matches the text of its end tokens.

    Raises ValueError with the cause if the model's calls cannot be parsed.
    """

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, render: Render, ends: re.Pattern[str]
    ) -> None:
        self._render = render
        self._ends = ends
        prompt = render([_ASKED], _TOOLS, opens_turn=True)
        self._lists_tools = NAME in prompt
        self._has_system = self._shows(_ANSWER, [{"role": "system", "content": _ANSWER}, _ASKED])
        self._write_calls = self._choose_call_writer(prompt)
        one_call = self._text_of_calls([_PROBE])
        self.opening = one_call.partition(NAME)[0].lstrip()
        """The text that the model writes before the name of the first function."""
        try:
            self._reader = self._checked(self._reader_of(tokenizer, prompt, one_call))
        except ValueError as error:
            shown = self._text_of_calls([Call("f", {"x": "a", "y": 1})]).strip()
            raise ValueError(
                f"tool calls of this model cannot be read: its template writes {shown!r:.200}, "
                f"and {error}; use a model whose calls are JSON or tagged arguments, or whose "
                "tokenizer has a response_template"
            ) from error

    @property
    def mark(self) -> str:
        """The text with which the first call begins, or an empty string if calls have no marker."""
        return self._reader.mark

    def render(
        self, messages: Sequence[Message], tools: Sequence[JsonValue], *, opens_turn: bool
    ) -> str:
        """Applies the template, after writing out what it would ignore."""
        return self._render(*self.for_template(messages, tools), opens_turn=opens_turn)

    def for_template(
        self, messages: Sequence[Message], tools: Sequence[JsonValue]
    ) -> tuple[Sequence[Message], Sequence[JsonValue]]:
        """Returns the messages and tools, with what the template would ignore written as text."""
        written = self._write_calls(_with_call_ids(messages))
        if tools and not self._lists_tools:
            return _with_instructions(written, tools, self._has_system), ()
        return written, tools

    def message(self, answer: str, tools: Sequence[JsonValue]) -> Message:
        """Returns the answer as an assistant's message. Call ids depend only on the answer."""
        if len(answer) <= ANSWER_CHARACTERS_MAX:
            content, calls = self._reader.read(answer, tools)
            if calls:
                return _message_with_calls(content.rstrip(), calls, answer)
        return {"role": "assistant", "content": answer}

    def around_arguments(self, name: str) -> tuple[str, str] | None:
        """Returns the text of a call of this function before its arguments, and after them. Returns
        None if the model does not write arguments as one JSON object."""
        turn = self._text_of_calls([Call(NAME, {KEY: VALUE})]).lstrip()
        match _JSON_ARGUMENTS.split(turn):
            case [before, after]:
                return before.replace(NAME, name), after.replace(NAME, name)
        return None

    def _choose_call_writer(self, prompt: str) -> Callable[[Sequence[Message]], list[Message]]:
        """Returns the function that rewrites calls into the form that the template accepts."""
        if not self._lists_tools:
            return _with_calls_as_text
        exchange = [_ASKED, _message_with_calls("", [_PROBE], "")]
        if self._shows(VALUE, exchange):
            return list  # The template writes calls itself, so the messages are only copied.
        if self._shows(VALUE, _with_arguments_as_text(exchange)):
            return _with_arguments_as_text
        if "<tool_call>" in prompt:
            return _with_calls_as_text
        raise ValueError(
            "the chat template lists tools but leaves out their calls, so their format is unknown; "
            "name a template that writes tool_calls in data.chat_template"
        )

    def _shows(self, text: str, messages: Sequence[Message]) -> bool:
        """Returns whether the template accepts these messages, and its output contains `text`."""
        with suppress(ValueError):
            return text in self._render(messages, _TOOLS, opens_turn=False)
        return False

    def _text_of_calls(self, calls: Sequence[Call]) -> str:
        """Returns the text that the model writes for these calls, without its end token."""
        # The turn is rendered with a plain answer and with the calls. What both have in common at
        # the start is the turn's header, which the model does not write.
        plain, calling = (
            self.render([_ASKED, turn], _TOOLS, opens_turn=False).rpartition(_QUESTION)[2]
            for turn in (_ANSWERED, _message_with_calls("", calls, ""))
        )
        turn = without_shared_start(calling, plain.partition(_ANSWER)[0])
        end = self._ends.search(turn, turn.rfind(calls[-1].name) + 1)
        return turn[: end.start()] if end else turn

    def _reader_of(self, tokenizer: PreTrainedTokenizerBase, prompt: str, one_call: str) -> _Reader:
        """Returns the parser of calls. `one_call` is the text of a turn with one probe call."""
        has_parser = getattr(tokenizer, "response_template", None) is not None
        if has_parser and self._write_calls is not _with_calls_as_text:
            header = self.render([_ASKED, _ANSWERED], _TOOLS, opens_turn=False)
            return _ResponseTemplate(tokenizer, prompt, header.partition(_ANSWER)[0])
        try:
            two_calls = self._text_of_calls([_PROBE, _PROBE])
        except ValueError:
            two_calls = None  # The template refuses two calls in one turn.
        return CallSyntax(one_call, two_calls)

    def _checked(self, reader: _Reader) -> _Reader:
        """Returns the parser if it reads a probe call back exactly. Raises ValueError otherwise."""
        if reader.read(self._text_of_calls([_TYPED_PROBE]), _TOOLS)[1] != [_TYPED_PROBE]:
            raise ValueError("that does not read back as it was")
        return reader


@dataclass(slots=True)
class _ResponseTemplate:
    """A wrapper of transformers' response parser.

    That parser needs the text before the answer. `prompt` is that text as in generation, and may
    leave a reasoning block open. `header` is that text in a finished chat. Both are tried.
    """

    tokenizer: PreTrainedTokenizerBase
    prompt: str
    header: str
    mark: str = ""

    def read(self, text: str, tools: Sequence[JsonValue]) -> tuple[str, list[Call]]:
        for prefix in dict.fromkeys((self.prompt, self.header)):
            with suppress(*RENDER_ERRORS):
                message = self.tokenizer.parse_response(text, prefix=prefix, tools=list(tools))
                functions = [call.get("function", call) for call in message["tool_calls"]]
                calls = [Call.checked(each["name"], each["arguments"]) for each in functions]
                if 0 < len(calls) <= CALLS_MAX:
                    return str(message.get("content") or ""), calls
        return text, []


def involves_tools(messages: Sequence[Message]) -> bool:
    return any(message.get("tool_calls") for message in messages)


def _message_with_calls(content: str, calls: Sequence[Call], answer: str) -> Message:
    """Returns an assistant's message with these calls, whose ids are hashes of `answer`."""
    entries: list[JsonValue] = [
        {
            "type": "function",
            "id": blake2b(f"{index}/{answer}".encode()).hexdigest()[:ID_CHARACTERS],
            "function": {"name": call.name, "arguments": call.arguments},
        }
        for index, call in enumerate(calls)
    ]
    return {"role": "assistant", "content": content, "tool_calls": entries}


def _calls_of(message: Message) -> list[Message]:
    calls = message.get("tool_calls")
    return [call for call in calls if isinstance(call, dict)] if isinstance(calls, list) else []


def _function_of(call: Message) -> Message:
    function = call.get("function")
    return function if isinstance(function, dict) else call


def _with_call_ids(messages: Sequence[Message]) -> list[Message]:
    """Adds the id and name of its call to each tool result.

    Results without an id are matched to the calls in order.
    """
    completed: list[Message] = []
    pending: list[Message] = []
    for message in messages:
        known: Message = {}
        if message.get("role") != "tool":
            pending = _calls_of(message)
        elif pending:
            ids = [call.get("id") for call in pending]
            wanted = message.get("tool_call_id")
            call = pending.pop(ids.index(wanted) if wanted in ids else 0)
            known = {"tool_call_id": call.get("id"), "name": _function_of(call).get("name")}
        known = {key: value for key, value in known.items() if value}
        completed.append(known | message)
    return completed


def _with_arguments_as_text(messages: Sequence[Message]) -> list[Message]:
    """Turns each call's arguments into a JSON string, for a template that expects one."""

    def rewritten(call: Message) -> JsonValue:
        function = _function_of(call)
        return call | {"function": function | {"arguments": _text(function.get("arguments"))}}

    written: list[Message] = []
    for message in messages:
        calls = _calls_of(message)
        if calls:
            written.append(message | {"tool_calls": list(map(rewritten, calls))})
        else:
            written.append(message)
    return written


def _with_calls_as_text(messages: Sequence[Message]) -> list[Message]:
    """Writes calls and results in Hermes' tags. Consecutive results form one user's message."""
    written: list[Message] = []
    for are_results, group in groupby(messages, key=lambda each: each.get("role") == "tool"):
        if are_results:
            results = (_tagged("tool_response", each.get("content")) for each in group)
            written.append({"role": "user", "content": "\n".join(results)})
        else:
            written += map(_calls_in_content, group)
    return written


def _calls_in_content(message: Message) -> Message:
    calls = [
        _tagged("tool_call", {"name": each.get("name"), "arguments": each.get("arguments")})
        for each in map(_function_of, _calls_of(message))
    ]
    if not calls:
        return message
    content = [_text(message["content"])] if message.get("content") else []
    return {"role": message.get("role"), "content": "\n".join(content + calls)}


def _with_instructions(
    messages: list[Message], tools: Sequence[JsonValue], has_system: bool
) -> list[Message]:
    """Adds the list of tools to the system message, or else to the first message."""
    text = _INSTRUCTIONS.format(tools="\n".join(map(_text, tools)))
    first = messages[0] if messages else {}
    content = _text(first.get("content") or "")
    if first.get("role") == "system":
        return [first | {"content": f"{content}\n\n{text}"}, *messages[1:]]
    if has_system:
        return [{"role": "system", "content": text}, *messages]
    return [first | {"content": f"{text}\n\n{content}"}, *messages[1:]]


def _tagged(tag: str, value: JsonValue) -> str:
    return f"<{tag}>\n{_text(value)}\n</{tag}>"


def _text(value: JsonValue) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
