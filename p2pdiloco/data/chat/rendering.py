"""Renders a chat with its template, and finds the assistant's turns in the text.

Training needs to know which parts of the text the assistant wrote, but a template is arbitrary
Jinja that does not say so.

The conversation is rendered twice: once as it is, and once with a marker of unique digits after
each message's content and each called function's name. The markers show where the template put each
message, and which messages it left out. A turn runs from the end of the generation prompt through
the end-of-turn token. Content is never searched for role headers, and a template may rewrite or
move earlier messages.

Most chats need only the first rendering. For each order of roles, the template is rendered once
with markers in place of all text, which gives a *frame* such as "<user>{0}</s><bot>{1}</s>". If a
chat's text equals that frame filled with its messages, their positions follow from their lengths.

The delimiters of a plain answer are found by rendering short test chats. A turn that follows a
user's message and the usual header is located from those alone. Any other turn, and any turn with
tool calls, needs a further rendering of the messages up to it.

`sequences.py` decides whether an answer may be learnt where it is found.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

from jinja2 import TemplateError, TemplateSyntaxError
from pydantic import JsonValue
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.context_parts import context_spans, without
from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, defaults_in, with_defaults
from p2pdiloco.data.chat.reasoning import (
    has_reasoning,
    reasoning_key,
    reasoning_of,
    reasons,
    with_reasoning_under,
    without_reasoning,
)
from p2pdiloco.data.chat.template_marks import NO_TEMPLATE, TemplateMarks
from p2pdiloco.data.records import Change, Conversation, DataReport, Message, Omission, Span
from p2pdiloco.errors import UserError
from p2pdiloco.prefixes import shared_length

IRREGULAR_TURNS_MAX = 1000
"""The most assistant turns in one conversation that call tools or do not follow a user message.
Each needs a rendering of everything before it, so their cost is quadratic."""

FRAMES_KEPT = 256
"""The most frames that a template keeps. Each number and order of messages has its own."""

FRAMED_MESSAGES_MAX = 256
"""A chat with more messages gets no frame, which bounds the memory of the frames."""

NO_REASONING = Omission("reasoning for which the chat template has no place")

THINKING_IS_OFF = Omission("reasoning, because no row that is trained on has any")

_OPENING = Omission("the messages before a chat's first question, which its template refuses")

_STEM = "7305918264"
"""The start and end of every marker. Markers are digits, which neither escaping nor a change of
case alters."""
_MARKER = re.compile(rf"{_STEM}\d{{12}}{_STEM}")
"""Matches any marker. Seven of its twelve inner digits number the message, and five its part."""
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
"""The errors that a template may raise for a chat that it cannot render."""

Tools = list[JsonValue] | None

_Form = tuple[tuple[str, ...], ...]
"""For each message of a chat, its role and then its keys."""
_Frame = list[tuple[str, int, str]]
"""A rendering without the chat's own text: each piece of the template's text, and the index and key
of the message's value that follows it. The last piece has the key ""."""


class UnusableChatError(UserError):
    """One conversation cannot be trained on. The message is the cause, without file and row."""


class LeftOutChatError(UnusableChatError):
    """A chat is sound, but is too long or has nothing to learn. It does not count as a bad row."""


@dataclass(frozen=True, slots=True)
class _AnswerDelimiters:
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
    """A conversation as text, with the positions of its messages."""

    conversation: Conversation
    text: str
    positions: dict[str, int]
    """The first position that each marker would have in `text`. For a message's marker, that is
    where its content ends."""

    def shows(self, index: int) -> bool:
        """Returns whether the text has the content of this message, or that content is blank."""
        message = self.conversation.messages[index]
        return _marker(index) in self.positions or not _content(message).strip()

    def learnt_parts(self, index: int, turn: list[Span]) -> list[Span]:
        """Returns the spans of a turn without the parts that are marked not to be learnt."""
        return list(without(turn, _context_spans(self, index, turn)))

    def moved_to(self, text: str, shift: int) -> RenderedChat:
        """Returns the chat in another text, in which its last answer lies `shift` later."""
        positions = {marker: position + shift for marker, position in self.positions.items()}
        return replace(self, text=text, positions=positions)


def try_template(
    tokenizer: PreTrainedTokenizerBase,
    messages: Sequence[Mapping[str, object]],
    *,
    prompt: bool = False,
    **variables: object,
) -> str | None:
    """Returns the chat as the template writes it, or None if the template refuses the chat.

    With `prompt`, the text ends with the generation prompt. `variables` include any `tools`.
    """
    try:
        text = tokenizer.apply_chat_template(
            messages, add_generation_prompt=prompt, tokenize=False, **variables
        )
    except RENDER_ERRORS:
        return None
    return str(text)


def end_of_turn_ids(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Returns the tokens that end an answer or a tool call; none without a usable template."""
    return ChatTemplate(tokenizer, DataReport()).end_ids() if tokenizer.chat_template else []


def template_marks(tokenizer: PreTrainedTokenizerBase | None) -> TemplateMarks:
    """Returns the marks of the tokenizer's template, whatever defaults a run has given it."""
    if tokenizer is not None and tokenizer.chat_template:
        with suppress(UserError):  # A faulty template is reported where it is used.
            return ChatTemplate(with_defaults(tokenizer, PromptDefaults()), DataReport()).marks()
    return NO_TEMPLATE


def is_empty(message: Message) -> bool:
    """Returns whether a message has neither text nor a tool call."""
    return not _content(message).strip() and not _calls(message)


def from_first_question(chat: Conversation) -> Conversation:
    """Returns the chat with only system messages before its first question.

    The same object is returned if it has nothing else there, or has no question.
    """
    roles = [message["role"] for message in chat.messages]
    first = roles.index("user") if "user" in roles else 0
    kept = [index for index, role in enumerate(roles) if index >= first or role == "system"]
    if len(kept) == len(roles):
        return chat
    shift = len(roles) - len(kept)
    return replace(
        chat,
        messages=[chat.messages[index] for index in kept],
        context_turns=frozenset(i - shift for i in chat.context_turns if i >= first),
        context_parts={i - shift: parts for i, parts in chat.context_parts.items() if i >= first},
        marked_turns=frozenset(i - shift for i in chat.marked_turns if i >= first),
    )


class ChatTemplate:
    """Renders chats with a tokenizer's template or named templates, and finds the answers."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, report: DataReport) -> None:
        if not tokenizer.chat_template:
            raise UserError(
                "the tokenizer has no chat template, which training on conversations needs; use an "
                'instruct model, name a Jinja file in data.chat_template, or set task = "text"'
            )
        self._tokenizer = tokenizer
        self._is_thinking_off = defaults_in(tokenizer).thinking.is_off
        self._report = report
        self._added: dict[str, int] = tokenizer.get_added_vocab()
        # The pattern finds the added tokens in a text, the longest first. `(?!)` matches nothing.
        names = sorted(filter(str.strip, self._added), key=len, reverse=True)
        self._added_pattern = re.compile("|".join(map(re.escape, names)) or "(?!)")
        self._split_after_text = {
            token.content
            for index, token in tokenizer.added_tokens_decoder.items()
            if index not in tokenizer.encode(f"a{token.content}", add_special_tokens=False)
        }
        """The added tokens that the tokenizer splits up if they follow text."""
        self._known_delimiters: dict[bool, _AnswerDelimiters] = {}
        """The delimiters that have been probed, by whether the chat has tools."""
        self._frame = lru_cache(FRAMES_KEPT)(self._new_frame)

    def render(self, conversation: Conversation) -> RenderedChat:
        """Renders a chat. Raises UnusableChatError if the template refuses it or omits a part.

        A chat that the assistant opens gets a second attempt, from its first question.
        """
        if conversation.is_rendered:
            text = self.closed("".join(map(_content, conversation.messages)))
            return RenderedChat(conversation, text, {})
        conversation = self._with_reasoning_in_place(conversation)
        try:
            return self._with_calls_in_any_form(conversation)
        except UnusableChatError:
            asked = from_first_question(conversation)
            if asked is conversation:
                raise
        chat = self._with_calls_in_any_form(asked)
        self._report.note([_OPENING], conversation.origin)
        return chat

    def closed(self, text: str) -> str:
        """Returns rendered text with the end of its last turn, unless it has an end already."""
        ending = self._delimiters(None).ending
        has_end = text.rstrip().endswith((ending, self._tokenizer.eos_token or ending))
        return text if has_end else text + ending

    def marks(self) -> TemplateMarks:
        """Returns the texts by which data that is already in this template can be recognized.

        They are the ways in which a chat begins, with and without a system message. Each is cut
        after its first line or added token, since a date or a default system message may follow.
        """
        bos = self._tokenizer.bos_token or ""
        question: Message = {"role": "user", "content": _marker(0)}
        heads = []
        for messages in ([question], [{**question, "role": "system"}, question]):
            with suppress(UnusableChatError):
                heads.append(self._render(messages, None).partition(_marker(0))[0].lstrip())
        start = bos if all(head.startswith(bos) for head in heads) else ""
        openings = []
        for head in heads:
            line = head.removeprefix(start).strip().partition("\n")[0]
            token = self._added_pattern.search(line)
            openings.append((line[: token.end()] if token else line) or start)
        return TemplateMarks(start, tuple(filter(None, openings)), self._delimiters(None).header)

    def render_whole(self, conversation: Conversation) -> RenderedChat:
        """Renders a chat that is learnt as one text, which must then show its system messages."""
        chat = self.render(conversation)
        for index, message in enumerate(chat.conversation.messages):
            if message["role"] == "system" and not chat.shows(index):
                raise _left_out("system messages")
        return chat

    def prepared(self, conversation: Conversation) -> Conversation:
        """Returns the chat in the form that the template takes, as a client would send it."""
        return self.render(conversation).conversation

    def text_of(self, conversation: Conversation) -> str:
        """Returns the finished chat as the template prints it, or raises UnusableChatError."""
        return self._render(conversation.messages, conversation.tools)

    def prompt(self, conversation: Conversation, index: int) -> str | None:
        """Returns the prompt that asks for the answer at `index`, or None if there can be none."""
        try:
            return self._render(conversation.messages[:index], conversation.tools, prompt=True)
        except UnusableChatError:  # For example, nothing precedes a greeting.
            return None

    def answer_spans(self, chat: RenderedChat) -> Iterator[Span]:
        """Yields the start and end in `chat.text` of each part that is learnt, lazily."""
        for index, turn in self.answers(chat):
            yield from chat.learnt_parts(index, turn)

    def answers(self, chat: RenderedChat) -> Iterator[tuple[int, list[Span]]]:
        """Yields the index and the `turn_spans` of each answer that is learnt, lazily.

        Doubtful turns are noted in the report.
        """
        conversation = chat.conversation
        if conversation.is_rendered:
            # It has two messages, and the answer is all that follows the first.
            yield 1, [(len(_content(conversation.messages[0])), len(chat.text.rstrip()))]
            return
        delimiters = self._delimiters(conversation.tools)
        self._warn_of_end_tokens(conversation, delimiters)
        num_irregular = 0
        for index, message in enumerate(conversation.messages):
            if message["role"] != "assistant" or index in conversation.context_turns:
                continue
            if is_empty(message):
                self._report.note([Omission("empty answers")], conversation.origin)
                continue
            if _calls(message) or _usual_start(chat, index, delimiters) is None:
                num_irregular += 1
            if num_irregular > IRREGULAR_TURNS_MAX:
                raise UnusableChatError(
                    f"more than {IRREGULAR_TURNS_MAX:,} turns call tools or have unusual headers"
                )
            yield index, self.turn_spans(chat, index)

    def turn_spans(self, chat: RenderedChat, index: int) -> list[Span]:
        """Returns where the assistant's turn at `index` is in the text, without tools' results."""
        tools = chat.conversation.tools
        delimiters = self._delimiters(tools)
        start = _usual_start(chat, index, delimiters)
        if start is None:
            start = _align(chat, self._prompt(self._marked_start(chat, index), tools))
        return self._turn(chat, index, start, delimiters)

    def ending(self) -> str:
        """Returns the text that ends a last answer, or "" if the template cannot render one."""
        with suppress(UserError):
            return self._delimiters(None).ending
        return ""

    def end_ids(self) -> list[int]:
        """Returns the tokens with which the template ends a last answer or tool call."""
        endings = []
        with suppress(UserError):
            endings.append(self._delimiters(None).ending)
            call: JsonValue = {"id": "123456789", "function": {"name": "f", "arguments": {}}}
            turn: Message = {"role": "assistant", "content": "", "tool_calls": [call]}
            chat = self.render(Conversation([{"role": "user", "content": "?"}, turn], ""))
            marked = self._marked_start(chat, 2)
            text = chat.text[: self._calls_end(chat, marked, self._delimiters(None))]
            if endings[0]:
                tokens = self._added_pattern.findall(text)
                if tokens and text.endswith(tokens[-1]):
                    endings.append(tokens[-1])
        return [self._added[name] for name in dict.fromkeys(endings) if name in self._added]

    @cached_property
    def _reasoning_key(self) -> str | None:
        """The key under which this template takes reasoning, or None."""

        def render(answer: Message) -> str:
            question: Message = {"role": "user", "content": "?"}
            # The second attempt is for templates that require a system message.
            for before in ([question], [{**question, "role": "system"}, question]):
                with suppress(UnusableChatError):
                    return self._render([*before, answer], None)
            return ""

        return reasoning_key(render)

    def _with_reasoning_in_place(self, conversation: Conversation) -> Conversation:
        """Moves each answer's reasoning to the key that the template reads, if there is one.

        If the template's defaults switch thinking off, the reasoning is removed.
        """
        if not any(map(has_reasoning, conversation.messages)):
            return conversation
        if self._is_thinking_off:
            if reasons(conversation):
                self._report.note([THINKING_IS_OFF], conversation.origin)
            messages = list(map(without_reasoning, conversation.messages))
            conversation = replace(conversation, messages=messages)
        key = self._reasoning_key
        if not key:
            return conversation
        messages = [with_reasoning_under(key, message) for message in conversation.messages]
        if any(m["role"] == "assistant" and "<think>" in _content(m) for m in messages):
            what = "a think block that is unclosed, or not first in its answer, stays in the text"
            self._report.note([Change(what)], conversation.origin)
        return replace(conversation, messages=messages)

    def _with_calls_in_any_form(self, conversation: Conversation) -> RenderedChat:
        """Renders a chat. If one with tool calls fails, they are tried in OpenAI's form."""
        try:
            return self._locate(conversation)
        except UnusableChatError:
            if any(map(_calls, conversation.messages)):
                with suppress(UnusableChatError):
                    messages = list(map(_in_openai_form, conversation.messages))
                    return self._locate(replace(conversation, messages=messages))
            raise

    def _locate(self, conversation: Conversation) -> RenderedChat:
        """Renders the chat, finds its messages, and checks that nothing is left out."""
        text = self._render(conversation.messages, conversation.tools)
        positions = self._framed_positions(conversation.messages, text)
        chat = RenderedChat(conversation, text, positions)
        if not positions:
            chat = replace(chat, positions=self._marked_positions(chat))
        for index in range(len(conversation.messages)):
            self._require_message(chat, index)
        if conversation.tools and self._ignores_tools(chat):
            raise _left_out("the list of tools")
        return chat

    def _framed_positions(self, messages: list[Message], text: str) -> dict[str, int]:
        """Returns the markers' positions if `text` is the frame with these messages, else none."""
        if len(messages) > FRAMED_MESSAGES_MAX:
            return {}
        positions: dict[str, int] = {}
        end = 0
        form = tuple((str(message["role"]), *message) for message in messages)
        for before, index, key in self._frame(form):
            value = messages[index][key] if key else ""
            if not (isinstance(value, str) and text.startswith(before + value, end)):
                return {}
            end += len(before) + len(value)
            if key == "content":
                body, rest = _split(messages[index])
                if body:
                    positions.setdefault(_marker(index), end - len(rest))
        return positions if end == len(text) else {}

    def _new_frame(self, form: _Form) -> _Frame:
        """Renders markers as a chat of this form. The frame is empty if the template refuses it."""
        places: dict[str, tuple[int, str]] = {}
        messages: list[Message] = []
        for index, (role, *keys) in enumerate(form):
            if "tool_calls" in keys:
                return []
            markers = {key: _marker(index, part) for part, key in enumerate(keys)}
            places.update({marker: (index, key) for key, marker in markers.items()})
            messages.append({**markers, "role": role})
        try:
            text = self._render(messages, None)
        except UnusableChatError:
            return []
        no_value = (0, "")
        following = [*(places.get(marker, no_value) for marker in _MARKER.findall(text)), no_value]
        return [
            (piece, *place) for piece, place in zip(_MARKER.split(text), following, strict=True)
        ]

    def _marked_positions(self, chat: RenderedChat) -> dict[str, int]:
        """Renders the chat again with markers, and returns their positions."""
        marked_text = self._render(self._marked_start(chat), chat.conversation.tools)
        if _MARKER.sub("", marked_text) != chat.text:
            raise UnusableChatError("the chat template rewrites messages, so turns cannot be found")
        positions: dict[str, int] = {}
        for num_before, match in enumerate(_MARKER.finditer(marked_text)):
            marker = match[0]
            # All markers have one length, so those before this one shift it by a multiple of that.
            positions.setdefault(marker, match.start() - num_before * len(marker))
        return positions

    def _marked_start(self, chat: RenderedChat, count: int | None = None) -> list[Message]:
        """Returns the chat's first `count` messages, or all of them, with their markers."""
        messages = chat.conversation.messages[:count]
        return [self._marked(message, index) for index, message in enumerate(messages)]

    def _marked(self, message: Message, index: int) -> Message:
        """Returns the message with its markers. The template for pictures overrides this."""
        return _with_markers(message, index)

    def _render(self, messages: list[Message], tools: Tools, *, prompt: bool = False) -> str:
        """Returns the template's text. With `prompt`, the text ends with the generation prompt."""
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
        message = chat.conversation.messages[index]
        calls = _call_markers(message, index)
        if any(call not in chat.positions for call in calls):
            raise _left_out("tool calls")
        if not (chat.shows(index) or self._is_in_prompts_only(chat, index)):
            if not calls:
                raise _left_out(f"{message['role']} messages")
            what = "text beside a tool call, for which the chat template has no place"
            self._report.note([Omission(what)], chat.conversation.origin)

    def _is_in_prompts_only(self, chat: RenderedChat, index: int) -> bool:
        """Returns whether this is a system message that the template writes only in a prompt."""
        messages = chat.conversation.messages
        if messages[index]["role"] != "system":
            return False
        num_asked = index + len(_through_question(messages[index:]))
        marked = replace(chat.conversation, messages=self._marked_start(chat))
        return _marker(index) in (self.prompt(marked, num_asked) or "")

    def _ignores_tools(self, chat: RenderedChat) -> bool:
        """Returns whether the chat renders to the same text without its list of tools."""
        try:
            return self._render(chat.conversation.messages, None) == chat.text
        except UnusableChatError:
            return False

    def _warn_of_end_tokens(
        self, conversation: Conversation, delimiters: _AnswerDelimiters
    ) -> None:
        if delimiters.ending not in self._added:
            what = "the chat template writes no end token, so the model may not stop"
            self._report.warn(what, conversation.origin)
        elif delimiters.ending in self._split_after_text:
            what = f"the tokenizer splits {delimiters.ending} after text, so the model may not stop"
            self._report.warn(what, conversation.origin)
        elif any(delimiters.ending in _content(message) for message in conversation.messages):
            what = f"a message contains {delimiters.ending}, which is read as the end-of-turn token"
            self._report.note([Change(what)], conversation.origin)

    def _turn(
        self, chat: RenderedChat, index: int, start: int, delimiters: _AnswerDelimiters
    ) -> list[Span]:
        """Returns the spans of the assistant's turn that begins at `start`.

        There is one span, or two if the template writes tool results inside the turn.
        """
        message = chat.conversation.messages[index]
        answer = _content(message).strip()
        end = chat.positions.get(_marker(index), 0)
        if answer and chat.text.endswith(answer, 0, end):
            # The answer itself may begin like the generation prompt, which would put `start` inside
            # the answer.
            start = min(start, end - len(answer))
        if not _calls(message):
            return [(start, _closed(chat, end, delimiters))]
        marked = self._marked_start(chat, index + 1)
        # Usually the next message, if there is one, comes after this one's text.
        if chat.positions.get(_marker(index + 1), end) >= end:
            return [(start, self._calls_end(chat, marked, delimiters))]
        # Gemma 4 writes the tools' responses between a turn's calls and its text.
        calls_only = [*marked[:index], {**marked[index], "content": ""}]
        text_span = (end - len(answer), _closed(chat, end, delimiters))
        calls_span = (start, self._calls_end(chat, calls_only, delimiters))
        return [calls_span, text_span]

    def _calls_end(
        self, chat: RenderedChat, so_far: list[Message], delimiters: _AnswerDelimiters
    ) -> int:
        """Returns where the tool calls of the last message in `so_far` end in the chat's text."""
        partial = self._render(so_far, chat.conversation.tools).rstrip()
        if delimiters.ending and delimiters.ending in _MARKER.split(partial)[-1]:
            before_ending = partial.rpartition(delimiters.ending)[0]
            return _closed(chat, _align(chat, before_ending), delimiters)
        return _align(chat, partial)

    def _prompt(self, messages: list[Message], tools: Tools) -> str:
        """Renders all that precedes the next answer.

        That is the template's prompt. If the template has no generation prompt, or refuses to write
        one here, it is the text before an answer in a finished chat.
        """
        marker = _marker(len(messages))
        answered = self._render([*messages, {"role": "assistant", "content": marker}], tools)
        before = answered.partition(marker)[0]
        try:
            prompt = self._render(messages, tools, prompt=True)
            if before in (prompt, f"{prompt} ") or self._has_generation_prompt(messages, tools):
                return prompt
        except UnusableChatError:
            pass  # Nothing can be generated at this point, as before a greeting.
        return before

    def _has_generation_prompt(self, messages: list[Message], tools: Tools) -> bool:
        """Returns whether asking for an answer adds any text to the chat's first question."""
        asked = _through_question(messages)
        return self._render(asked, tools, prompt=True) != self._render(asked, tools)

    def _delimiters(self, tools: Tools) -> _AnswerDelimiters:
        """Returns the delimiters of answers, which are probed once with tools and once without."""
        has_tools = bool(tools)
        if has_tools not in self._known_delimiters:
            try:
                self._known_delimiters[has_tools] = self._probe([], tools)
            except UnusableChatError:
                system: Message = {"role": "system", "content": "Answer."}
                self._known_delimiters[has_tools] = self._probe([system], tools)
        return self._known_delimiters[has_tools]

    def _probe(self, system: list[Message], tools: Tools) -> _AnswerDelimiters:
        """Finds the delimiters of answers, by rendering test chats whose contents are markers."""
        roles = enumerate(["user", "assistant"] * 2)
        turns: list[Message] = [{"role": role, "content": _marker(i)} for i, role in roles]
        once = self._render(system + turns[:2], tools)
        if _marker(0) not in once:
            raise _left_out("user messages")
        try:
            twice = self._render(system + turns, tools)
        except UnusableChatError:  # Some templates take a single exchange only.
            twice = once
        opening = _after(_marker(0), self._prompt(system + turns[:1], tools))
        earlier_opening = _after(_marker(0), twice)
        # The header is the start that the generation prompt shares with an earlier turn's opening.
        shared = opening[: _follow(opening, 0, earlier_opening)]
        header = shared if shared.strip() else earlier_opening
        closing, ending = self._closing(once, twice)
        return _AnswerDelimiters(opening, header, closing, ending)

    def _closing(self, once: str, twice: str) -> tuple[re.Pattern[str], str]:
        """Returns the delimiters' `closing` and `ending`.

        `once` is the rendering of one exchange, and `twice` that of two.
        """
        last = _after(_marker(1), once)
        between = _after(_marker(1), twice)
        tokens = self._added_pattern.findall(last)
        tokens_between = self._added_pattern.findall(between)
        eos = self._tokenizer.eos_token
        if eos in tokens and eos in tokens_between:
            ending = eos
        elif tokens:
            # If an earlier answer is followed by the same text, all of that belongs to the turn.
            # Otherwise only its first token is taken to end the turn.
            ending = tokens[-1] if between.startswith(last) else tokens[0]
        else:
            ending = last.strip()
        closings = [_through(ending, last), ending]
        # Earlier turns may have an end token of their own, ahead of the next role header.
        bos = self._tokenizer.bos_token
        openers = [token for token in self._added_pattern.findall(once) if token != bos]
        if ending and len(tokens_between) > 1 and tokens_between[0] not in openers[:1]:
            closings.append(_through(tokens_between[0], between))
        choices = "|".join(re.escape(text.strip()) for text in closings)
        return re.compile(rf"\s*(?:{choices})" if ending else ""), ending


@lru_cache(maxsize=4096)
def _marker(index: int, part: int = 0) -> str:
    """Returns the marker of message `index`.

    Part 0 is its content, and the others its tool calls.
    """
    return f"{_STEM}{index:07d}{part:05d}{_STEM}"


def _call_markers(message: Message, index: int) -> list[str]:
    return [_marker(index, 1 + number) for number in range(len(_calls(message)))]


def _with_markers(message: Message, index: int) -> Message:
    """Returns the message with a marker after its content and after each called function's name."""
    marked = dict(message)
    body, rest = _split(message)
    if body:
        marked["content"] = body + _marker(index) + rest
    calls = _calls(message)
    if calls:
        marked["tool_calls"] = list(
            map(_marked_call, calls, _call_markers(message, index), strict=False)
        )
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
    if message["role"] == "user" and body.endswith(">"):
        body = _CLOSING_TAG.sub("", body) or body
    return body, content[len(body) :]


def _through_question(messages: list[Message]) -> list[Message]:
    """Returns the messages up to and including the first question, or all if there is none."""
    ends = (index + 1 for index, message in enumerate(messages) if message["role"] == "user")
    return messages[: next(ends, None)]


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
    if not calls:
        return message
    return {**message, "content": _content(message) or None, "tool_calls": calls}


def _with_text_arguments(call: JsonValue) -> JsonValue:
    if isinstance(call, dict) and "function" in call:
        return {**call, "function": _with_text_arguments(call["function"])}
    if isinstance(call, dict) and isinstance(call.get("arguments"), dict):
        return {**call, "arguments": json.dumps(call["arguments"], ensure_ascii=False)}
    return call


def _usual_start(chat: RenderedChat, index: int, delimiters: _AnswerDelimiters) -> int | None:
    """Returns where a turn begins, if it follows a user's message and the usual role header."""
    previous = chat.conversation.messages[index - 1]
    previous_end = chat.positions.get(_marker(index - 1))
    if previous_end is None or previous["role"] != "user":
        return None
    _, rest = _split(previous)
    # The template may have kept or trimmed the white space at the end of the user's message.
    for kept in (rest, rest.rstrip()):
        if chat.text.startswith(kept + delimiters.header, previous_end):
            start = previous_end + len(kept)
            return max(
                start + len(delimiters.header), _follow(chat.text, start, delimiters.opening)
            )
    return None


def _context_spans(chat: RenderedChat, index: int, turn: list[Span]) -> list[Span]:
    """Returns the spans inside a turn that are marked as not to be learnt."""
    pieces = chat.conversation.context_parts.get(index)
    if not pieces:
        return []
    turn_start = turn[0][0]
    content_end = chat.positions.get(_marker(index), turn[-1][1])
    reasoning = reasoning_of(chat.conversation.messages[index])
    spans = context_spans(chat.text, (turn_start, content_end), pieces, reasoning)
    if spans is None:
        raise UnusableChatError("the chat template rewrites an answer that is learnt only in part")
    return spans


def _closed(chat: RenderedChat, end: int, delimiters: _AnswerDelimiters) -> int:
    """Extends an answer that ends at `end` through the text that closes its turn."""
    closing = delimiters.closing.match(chat.text, end)
    return closing.end() if closing else end


def _align(chat: RenderedChat, partial: str) -> int:
    """Returns where `partial`, a rendering of the first messages, ends in the whole chat's text.

    Only the text after the last message is compared, since the template may render earlier messages
    differently.
    """
    markers = [marker for marker in _MARKER.findall(partial) if marker in chat.positions]
    if not markers:
        return _follow(chat.text, 0, partial)
    # Markers are ordered by their message, and within one message by their place in the text.
    index_end = len(_STEM) + 7
    last = max(markers, key=lambda marker: (marker[:index_end], chat.positions[marker]))
    after_last = _MARKER.sub("", partial.partition(last)[2])
    return _follow(chat.text, chat.positions[last], after_last)


def _follow(text: str, start: int, expected: str) -> int:
    """Advances from `start` for as long as `text` agrees with `expected`."""
    if text.startswith(expected, start):
        return start + len(expected)
    return start + shared_length(text[start : start + len(expected)], expected)


def _after(marker: str, text: str) -> str:
    """Returns the text between `marker` and the next marker."""
    return _MARKER.split(text.partition(marker)[2])[0]


def _through(part: str, text: str) -> str:
    """Returns `text` up to and including the first occurrence of `part`."""
    return text[: text.index(part) + len(part)]


def _left_out(what: str) -> UnusableChatError:
    return UnusableChatError(f"the chat template leaves out {what} (see data.chat_template)")
