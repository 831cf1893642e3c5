"""Renders a chat with its template, and finds the assistant's turns in the text.

The conversation is rendered twice: once as it is, and once with a marker after each message's
content and each called function's name. The markers show where the template put each message, and
which messages it left out. A turn runs from the end of the generation prompt through the
end-of-turn token. Content is never searched for role headers, and a template may rewrite or move
earlier messages.
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

from jinja2 import TemplateError, TemplateSyntaxError
from pydantic import JsonValue
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.context_parts import context_spans, without
from p2pdiloco.data.chat.prompt_defaults import for_examples
from p2pdiloco.data.chat.reasoning import (
    has_reasoning,
    reasoning_key,
    reasoning_of,
    with_reasoning_under,
)
from p2pdiloco.data.records import Conversation, DataReport, Message, Span
from p2pdiloco.errors import UserError

IRREGULAR_TURNS_MAX = 1000
"""The most assistant turns in one conversation that call tools or do not follow a user message.
Each needs a rendering of everything before it, so their cost is quadratic."""

NO_REASONING = "the chat template leaves out the reasoning of an answer"

_STEM = "7305918264"
"""The start and end of every marker. Markers are digits, which neither escaping nor a change of
case alters."""
_MARKER = re.compile(rf"{_STEM}\d{{12}}{_STEM}")
_CLOSING_TAG = re.compile(r"</\w+>\Z")
RENDER_ERRORS = (
    TemplateError,
    TypeError,
    ValueError,
    LookupError,
    AttributeError,
    ArithmeticError,
    RuntimeError,
)

Tools = list[JsonValue] | None


class UnusableChatError(UserError):
    """One conversation cannot be trained on. The message is the cause, without file and row."""


@dataclass(frozen=True, slots=True)
class _AnswerFrame:
    """The text that a template writes around a plain answer."""

    opening: str
    """The text from the end of the user's content to where the model starts to write."""
    header: str
    """The `opening` of earlier turns, which may lack the start of a think block."""
    closing: re.Pattern[str]
    """The text from the end of the answer through the end of the turn. It may match nothing."""
    ending: str
    """The text that ends the last turn. It should be one token, but may be plain text or empty."""


@dataclass(frozen=True, slots=True)
class RenderedChat:
    """A conversation as text, with the positions of its messages.

    `marked` holds the messages with their markers.
    """

    conversation: Conversation
    text: str
    marked: list[Message]
    positions: dict[str, int]
    """The first position that each marker would have in `text`."""


def end_of_turn_ids(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Returns the tokens that end an answer or a tool call; none without a usable template."""
    return ChatTemplate(tokenizer, DataReport()).end_ids() if tokenizer.chat_template else []


class ChatTemplate:
    """Renders chats with a tokenizer's template or named templates, and finds the answers."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, report: DataReport) -> None:
        if not tokenizer.chat_template:
            raise UserError(
                "the tokenizer has no chat template, which training on conversations needs; use an "
                'instruct model, name a Jinja file in data.chat_template, or set task = "text"'
            )
        self._tokenizer = for_examples(tokenizer)
        self._report = report
        self._added: dict[str, int] = tokenizer.get_added_vocab()
        names = sorted(filter(str.strip, self._added), key=len, reverse=True)
        self._added_pattern = re.compile("|".join(map(re.escape, names)) or "(?!)")
        self._unrecognized = {
            token.content
            for index, token in tokenizer.added_tokens_decoder.items()
            if index not in tokenizer.encode(f"a{token.content}", add_special_tokens=False)
        }
        self._layouts: dict[bool, _AnswerFrame] = {}

    def render(self, conversation: Conversation) -> RenderedChat:
        """Renders a chat. Raises UnusableChatError if the template refuses it or omits a part."""
        conversation = self._with_reasoning_in_place(conversation)
        try:
            return self._locate(conversation)
        except UnusableChatError:
            if any(map(_calls, conversation.messages)):
                with suppress(UnusableChatError):
                    messages = list(map(_in_openai_form, conversation.messages))
                    return self._locate(replace(conversation, messages=messages))
            raise

    def answer_spans(self, chat: RenderedChat) -> Iterator[Span]:
        """Yields the start and end in `chat.text` of each turn that is learnt, lazily."""
        conversation = chat.conversation
        layout = self._layout(conversation.tools)
        self._warn_of_end_tokens(conversation, layout)
        num_irregular = 0
        for index, message in enumerate(conversation.messages):
            if message["role"] != "assistant" or index in conversation.context_turns:
                continue
            if not _content(message).strip() and not _calls(message):
                self._report.warn("an empty answer is not learnt", conversation.origin)
                continue
            start = _usual_start(chat, index, layout)
            num_irregular += bool(_calls(message)) or start is None
            if num_irregular > IRREGULAR_TURNS_MAX:
                raise UnusableChatError(
                    f"more than {IRREGULAR_TURNS_MAX:,} turns call tools or have unusual headers"
                )
            if start is None:
                start = _align(chat, self._prompt(chat.marked[:index], conversation.tools))
            spans = self._turn(chat, index, start, layout)
            if chat.text.find(reasoning_of(message), spans[0][0], spans[-1][1]) < 0:
                self._report.warn(NO_REASONING, conversation.origin)
            yield from without(spans, _context_spans(chat, index, spans))

    def end_ids(self) -> list[int]:
        """Returns the tokens with which the template ends a last answer or tool call."""
        endings = []
        with suppress(UserError):
            endings.append(self._layout(None).ending)
            call: JsonValue = {"id": "123456789", "function": {"name": "f", "arguments": {}}}
            turn: Message = {"role": "assistant", "content": "", "tool_calls": [call]}
            chat = self.render(Conversation([{"role": "user", "content": "?"}, turn], ""))
            text = chat.text[: self._calls_end(chat, chat.marked, self._layout(None))]
            if endings[0]:
                endings += filter(text.endswith, self._added_pattern.findall(text)[-1:])
        return [self._added[name] for name in dict.fromkeys(endings) if name in self._added]

    @cached_property
    def _reasoning_key(self) -> str | None:
        """The key under which this template takes reasoning, or None."""

        def render(answer: Message) -> str:
            question: Message = {"role": "user", "content": "?"}
            for before in ([question], [{**question, "role": "system"}, question]):
                with suppress(UnusableChatError):
                    return self._render([*before, answer], None)
            return ""

        return reasoning_key(render)

    def _with_reasoning_in_place(self, conversation: Conversation) -> Conversation:
        """Moves each answer's reasoning to the key that the template reads, if there is one."""
        if not any(map(has_reasoning, conversation.messages)) or not (key := self._reasoning_key):
            return conversation
        messages = [with_reasoning_under(key, message) for message in conversation.messages]
        if any(m["role"] == "assistant" and "<think>" in _content(m) for m in messages):
            what = "a think block that is unclosed, or not first in its answer, stays in the text"
            self._report.warn(what, conversation.origin)
        return replace(conversation, messages=messages)

    def _locate(self, conversation: Conversation) -> RenderedChat:
        """Renders the chat with and without markers, and checks that nothing is left out."""
        messages, tools = conversation.messages, conversation.tools
        text = self._render(messages, tools)
        marked = [self._marked(message, index) for index, message in enumerate(messages)]
        marked_text = self._render(marked, tools)
        if _MARKER.sub("", marked_text) != text:
            raise UnusableChatError("the chat template rewrites messages, so turns cannot be found")
        positions: dict[str, int] = {}
        for num_before, match in enumerate(_MARKER.finditer(marked_text)):
            positions.setdefault(match[0], match.start() - num_before * len(match[0]))
        chat = RenderedChat(conversation, text, marked, positions)
        for index in range(len(messages)):
            self._require_message(chat, index)
        if tools and self._ignores_tools(chat):
            raise _left_out("the list of tools")
        return chat

    def _marked(self, message: Message, index: int) -> Message:
        """Returns the message with its markers."""
        return _with_markers(message, index)

    def _render(self, messages: list[Message], tools: Tools, *, prompt: bool = False) -> str:
        try:
            text = self._tokenizer.apply_chat_template(
                messages, tools=tools or None, add_generation_prompt=prompt, tokenize=False
            )
        except TemplateSyntaxError as error:
            raise UserError(
                f"the chat template is not valid Jinja in line {error.lineno} ({error.message}); "
                "name a correct one in data.chat_template"
            ) from error
        except RENDER_ERRORS as error:
            cause = " ".join(str(error).split())[:200]
            raise UnusableChatError(f"the chat template refuses it ({cause})") from error
        return str(text)

    def _require_message(self, chat: RenderedChat, index: int) -> None:
        """Raises UnusableChatError if the template has left out this message or its tool calls."""
        message, origin = chat.conversation.messages[index], chat.conversation.origin
        content, *calls = _markers(message, index)
        if any(call not in chat.positions for call in calls):
            raise _left_out("tool calls")
        if _content(message).strip() and content not in chat.positions:
            if not calls:
                raise _left_out(f"{message['role']} messages")
            self._report.warn("the chat template leaves out the text beside a tool call", origin)

    def _ignores_tools(self, chat: RenderedChat) -> bool:
        """Returns whether the chat renders to the same text without its list of tools."""
        try:
            return self._render(chat.conversation.messages, None) == chat.text
        except UnusableChatError:
            return False

    def _warn_of_end_tokens(self, conversation: Conversation, layout: _AnswerFrame) -> None:
        if layout.ending not in self._added:
            what = "the chat template writes no end token, so the model may not stop"
            self._report.warn(what, conversation.origin)
        elif layout.ending in self._unrecognized:
            what = f"the tokenizer splits {layout.ending} after text, so the model may not stop"
            self._report.warn(what, conversation.origin)
        elif any(layout.ending in _content(message) for message in conversation.messages):
            what = f"a message contains {layout.ending}, which is read as the end-of-turn token"
            self._report.warn(what, conversation.origin)

    def _turn(self, chat: RenderedChat, index: int, start: int, layout: _AnswerFrame) -> list[Span]:
        """Returns the spans of the assistant's turn that begins at `start`.

        There is one span, or two if the template writes tool results inside the turn.
        """
        message = chat.conversation.messages[index]
        answer, end = _content(message).strip(), chat.positions.get(_marker(index), 0)
        if answer and chat.text.endswith(answer, 0, end):
            # The answer itself may begin like the generation prompt, which would put `start` inside
            # the answer.
            start = min(start, end - len(answer))
        if not _calls(message):
            return [(start, _closed(chat, end, layout))]
        if chat.positions.get(_marker(index + 1), end) >= end:
            return [(start, self._calls_end(chat, chat.marked[: index + 1], layout))]
        # Gemma 4 writes the tools' responses between a turn's calls and its text.
        calls_only = [*chat.marked[:index], {**chat.marked[index], "content": ""}]
        text = (end - len(answer), _closed(chat, end, layout))
        return [(start, self._calls_end(chat, calls_only, layout)), text]

    def _calls_end(self, chat: RenderedChat, so_far: list[Message], layout: _AnswerFrame) -> int:
        """Returns where the tool calls of the last message in `so_far` end in the chat's text."""
        partial = self._render(so_far, chat.conversation.tools).rstrip()
        if layout.ending and layout.ending in _MARKER.split(partial)[-1]:
            return _closed(chat, _align(chat, partial.rpartition(layout.ending)[0]), layout)
        return _align(chat, partial)

    def _prompt(self, messages: list[Message], tools: Tools) -> str:
        """Renders all that precedes the next answer, even if there is no generation prompt."""
        marker = _marker(len(messages))
        answered = self._render([*messages, {"role": "assistant", "content": marker}], tools)
        before = answered.partition(marker)[0]
        try:
            prompt = self._render(messages, tools, prompt=True)
            if before in (prompt, f"{prompt} ") or prompt != self._render(messages, tools):
                return prompt
        except UnusableChatError:
            pass  # Nothing can be generated at this point, as before a greeting.
        return before

    def _layout(self, tools: Tools) -> _AnswerFrame:
        """Returns the frame around answers, which is probed once with tools and once without."""
        if bool(tools) not in self._layouts:
            try:
                self._layouts[bool(tools)] = self._probe([], tools)
            except UnusableChatError:
                system: Message = {"role": "system", "content": "Answer."}
                self._layouts[bool(tools)] = self._probe([system], tools)
        return self._layouts[bool(tools)]

    def _probe(self, system: list[Message], tools: Tools) -> _AnswerFrame:
        """Finds the frame around answers, by rendering test chats whose contents are markers."""
        roles = enumerate(["user", "assistant"] * 2)
        turns: list[Message] = [{"role": role, "content": _marker(i)} for i, role in roles]
        once = twice = self._render(system + turns[:2], tools)
        if _marker(0) not in once:
            raise _left_out("user messages")
        with suppress(UnusableChatError):  # Some templates take a single exchange only.
            twice = self._render(system + turns, tools)
        opening = _after(_marker(0), self._prompt(system + turns[:1], tools))
        earlier = _after(_marker(0), twice)
        shared = opening[: _follow(opening, 0, earlier)]
        return _AnswerFrame(
            opening, shared if shared.strip() else earlier, *self._closing(once, twice)
        )

    def _closing(self, once: str, twice: str) -> tuple[re.Pattern[str], str]:
        """Returns the frame's `closing` and `ending`, from renderings of one exchange and of
        two."""
        last, between = _after(_marker(1), once), _after(_marker(1), twice)
        tokens, tokens_between = map(self._added_pattern.findall, (last, between))
        eos = self._tokenizer.eos_token
        if eos in tokens and eos in tokens_between:
            ending = eos
        elif tokens:
            ending = tokens[-1] if between.startswith(last) else tokens[0]
        else:
            ending = last.strip()
        closings = [_through(ending, last), ending]
        # Earlier turns may have an end token of their own, ahead of the next role header.
        openers = [t for t in self._added_pattern.findall(once) if t != self._tokenizer.bos_token]
        if ending and len(tokens_between) > 1 and tokens_between[0] not in openers[:1]:
            closings.append(_through(tokens_between[0], between))
        choices = "|".join(re.escape(text.strip()) for text in closings)
        return re.compile(rf"\s*(?:{choices})" if ending else ""), ending


def _marker(index: int, part: int = 0) -> str:
    """Returns the marker of message `index`.

    Part 0 is its content, and the others its tool calls.
    """
    return f"{_STEM}{index:07d}{part:05d}{_STEM}"


def _markers(message: Message, index: int) -> list[str]:
    """Returns the marker of the content, then that of each tool call."""
    return [_marker(index, part) for part in range(1 + len(_calls(message)))]


def _with_markers(message: Message, index: int) -> Message:
    """Returns the message with a marker after its content and after each called function's name."""
    marked = dict(message)
    body, rest = _split(message)
    if body:
        marked["content"] = body + _marker(index) + rest
    if calls := _calls(message):
        marked["tool_calls"] = list(map(_marked_call, calls, _markers(message, index)[1:]))
    return marked


def _marked_call(call: JsonValue, marker: str) -> JsonValue:
    if isinstance(call, dict) and "function" in call:
        return {**call, "function": _marked_call(call["function"], marker)}
    if isinstance(call, dict) and call.get("name"):
        return {**call, "name": f"{call['name']}{marker}"}
    raise UnusableChatError("a tool call has no function name")


def _split(message: Message) -> tuple[str, str]:
    """Splits a message's content at a place where a marker does not change the rendering.

    Templates trim trailing white space, and some recognize a tool result in a user message by its
    closing tag. The marker therefore goes before both.
    """
    content = _content(message)
    body = content.rstrip()
    if message["role"] == "user":
        body = _CLOSING_TAG.sub("", body) or body
    return body, content[len(body) :]


def _content(message: Message) -> str:
    return str(message.get("content") or "")


def _calls(message: Message) -> list[JsonValue]:
    calls = message.get("tool_calls") or []
    return calls if isinstance(calls, list) else [calls]


def _in_openai_form(message: Message) -> Message:
    """Returns a message with its tool calls in OpenAI's form, which DeepSeek's template needs.

    Arguments become JSON text, and empty content becomes null. Some other templates need this too.
    """
    calls = list(map(_with_text_arguments, _calls(message)))
    return (
        {**message, "content": _content(message) or None, "tool_calls": calls} if calls else message
    )


def _with_text_arguments(call: JsonValue) -> JsonValue:
    if isinstance(call, dict) and "function" in call:
        return {**call, "function": _with_text_arguments(call["function"])}
    if isinstance(call, dict) and isinstance(call.get("arguments"), dict):
        return {**call, "arguments": json.dumps(call["arguments"], ensure_ascii=False)}
    return call


def _usual_start(chat: RenderedChat, index: int, layout: _AnswerFrame) -> int | None:
    """Returns where a turn begins, if it follows a user's message and the usual role header."""
    previous, anchor = chat.conversation.messages[index - 1], chat.positions.get(_marker(index - 1))
    if anchor is None or previous["role"] != "user":
        return None
    rest = _split(previous)[1]
    for kept in (rest, rest.rstrip()):
        if chat.text.startswith(kept + layout.header, anchor):
            start = anchor + len(kept)
            return max(start + len(layout.header), _follow(chat.text, start, layout.opening))
    return None


def _context_spans(chat: RenderedChat, index: int, turn: list[Span]) -> list[Span]:
    """Returns the spans inside a turn that are marked as not to be learnt."""
    if not (pieces := chat.conversation.context_parts.get(index)):
        return []
    within = turn[0][0], chat.positions.get(_marker(index), turn[-1][1])
    reasoning = reasoning_of(chat.conversation.messages[index])
    if (spans := context_spans(chat.text, within, pieces, reasoning)) is None:
        raise UnusableChatError("the chat template rewrites an answer that is learnt only in part")
    return spans


def _closed(chat: RenderedChat, end: int, layout: _AnswerFrame) -> int:
    """Extends an answer that ends at `end` through the text that closes its turn."""
    closing = layout.closing.match(chat.text, end)
    return closing.end() if closing else end


def _align(chat: RenderedChat, partial: str) -> int:
    """Returns where `partial`, a rendering of the first messages, ends in the whole chat's text.

    Only the text after the last message is compared, since the template may render earlier messages
    differently.
    """
    markers = [marker for marker in _MARKER.findall(partial) if marker in chat.positions]
    if not markers:
        return _follow(chat.text, 0, partial)
    last = max(markers, key=lambda marker: (marker[: len(_STEM) + 7], chat.positions[marker]))
    return _follow(chat.text, chat.positions[last], _MARKER.sub("", partial.partition(last)[2]))


def _follow(text: str, start: int, expected: str) -> int:
    """Advances from `start` for as long as `text` agrees with `expected`."""
    pairs = enumerate(zip(text[start : start + len(expected)], expected, strict=False), start)
    return next((i for i, (a, b) in pairs if a != b), min(start + len(expected), len(text)))


def _after(marker: str, text: str) -> str:
    """Returns the text between `marker` and the next marker."""
    return _MARKER.split(text.partition(marker)[2])[0]


def _through(part: str, text: str) -> str:
    """Returns `text` up to and including the first occurrence of `part`."""
    return text[: text.index(part) + len(part)]


def _left_out(what: str) -> UnusableChatError:
    return UnusableChatError(f"the chat template leaves out {what} (see data.chat_template)")
