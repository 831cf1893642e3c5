"""Lays a chat out as sequences in which every answer follows the prompt that asks for it.

A template may print a finished chat differently from a prompt. It may drop the reasoning of earlier
answers, move the system message to the last question, or open a think block only in the prompt.

The finished chat is used for each answer whose prompt it begins with, and whose reasoning it shows.
Any other answer gets a sequence of its own: its prompt, and then the answer as the template prints
a last one. Reasoning that the template does not print is added in a think block.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property

from p2pdiloco.data.chat.reasoning import open_think_block, reasoning_of, reasons
from p2pdiloco.data.chat.rendering import (
    IRREGULAR_TURNS_MAX,
    NO_REASONING,
    ChatTemplate,
    RenderedChat,
    UnusableChatError,
)
from p2pdiloco.data.records import Conversation, DataReport, Message, Span

_THINK_BLOCK = "<think>\n", "\n</think>\n\n"
"""The text before and after reasoning, if the template has no form of its own. Most models that
reason write this one."""

_EMPTY_THINK_BLOCK = re.compile(r"\s*(<think>)?\s*</think>")
_UNFINISHED_TAG = re.compile(r"<[^<>\s]{0,32}\Z")

# These are the parts of test chats.
_PROBE = "5172640938"
_CALL_ID = "123456789"
_SYSTEM: Message = {"role": "system", "content": "Answer."}
_QUESTION: Message = {"role": "user", "content": "?"}
_NEXT_QUESTION: Message = {"role": "user", "content": "??"}
"""It differs from the first, since templates may find the last question by comparing messages."""
_CALL: Message = {
    "role": "assistant",
    "content": "",
    "tool_calls": [
        {"id": _CALL_ID, "type": "function", "function": {"name": "f", "arguments": {}}}
    ],
}
_RESULT: Message = {"role": "tool", "name": "f", "tool_call_id": _CALL_ID, "content": "1"}
_ANSWER: Message = {"role": "assistant", "content": "!"}


@dataclass(frozen=True, slots=True)
class ChatSequence:
    """A text that the model reads from its start, and the spans of it that are learnt."""

    text: str
    spans: Iterable[Span] = field(compare=False)
    """In the order of the text. They may be computed lazily, and can then be read only once."""


class ChatSequencer:
    """Makes the sequences of chats that one template renders."""

    def __init__(self, template: ChatTemplate, report: DataReport) -> None:
        self._template = template
        self._report = report
        self._known_stable: dict[tuple[bool, ...], bool] = {}
        """The results of `_is_stable`, by whether a chat has a system message, calls and tools."""

    def sequences(self, chat: RenderedChat, end: int | None = None) -> list[ChatSequence]:
        """Returns the sequences that learn the chat's answers, or raises UnusableChatError.

        Answers that begin beyond the character `end` of the chat's text may be left out. If the
        finished chat serves all answers, it is the only sequence.
        """
        whole = ChatSequence(chat.text, self._template.answer_spans(chat))
        if chat.conversation.is_rendered:
            return [whole]
        if _is_plain(chat.conversation) and self._is_stable(chat.conversation):
            return [whole]
        shared: list[Span] = []  # the answers that are learnt in the finished chat
        own: list[ChatSequence] = []  # the sequences of all other answers
        for count, (index, spans) in enumerate(self._template.answers(chat)):
            if end is not None and spans[0][0] > end:
                break
            if count == IRREGULAR_TURNS_MAX:
                raise UnusableChatError(
                    f"more than {IRREGULAR_TURNS_MAX:,} answers need a prompt of their own"
                )
            prompt = self._template.prompt(chat.conversation, index)
            reasoning = reasoning_of(chat.conversation.messages[index])
            shows_reasoning = reasoning in chat.text[spans[0][0] : spans[-1][1]]
            if prompt is None and not shows_reasoning:
                self._report.note([NO_REASONING], chat.conversation.origin)
            if prompt is None or (chat.text.startswith(prompt) and shows_reasoning):
                shared += chat.learnt_parts(index, spans)
            else:
                _append(own, self._own_sequence(chat.conversation, index, prompt))
        if not own:
            return [replace(whole, spans=shared)]
        if shared:
            own.append(ChatSequence(chat.text[: shared[-1][1]], shared))
        return own

    def _is_stable(self, conversation: Conversation) -> bool:
        """Returns whether a plain chat of this kind begins with the prompts of all its answers.

        One test chat of each kind decides that. Rendering the prompt of every answer instead would
        take quadratic time.
        """
        has_system = conversation.messages[0]["role"] == "system"
        has_calls = any(message.get("tool_calls") for message in conversation.messages)
        kind = has_system, has_calls, bool(conversation.tools)
        if kind not in self._known_stable:
            reply = [_CALL, _RESULT, _ANSWER] if has_calls else [_ANSWER]
            system = [_SYSTEM] if has_system else []
            messages = [*system, _QUESTION, *reply, _NEXT_QUESTION, *reply]
            test_chat = Conversation(messages, "", conversation.tools)
            self._known_stable[kind] = self._begins_with_prompts(test_chat)
        return self._known_stable[kind]

    def _begins_with_prompts(self, test_chat: Conversation) -> bool:
        try:
            text = self._template.text_of(test_chat)
        except UnusableChatError:
            return False
        roles = enumerate(message["role"] for message in test_chat.messages)
        answers = (index for index, role in roles if role == "assistant")
        return all(
            text.startswith(self._template.prompt(test_chat, each) or "") for each in answers
        )

    def _own_sequence(self, conversation: Conversation, index: int, prompt: str) -> ChatSequence:
        """Returns the prompt, followed by the answer at `index` as the template ends a chat."""
        messages = conversation.messages[: index + 1]
        chat = self._template.render(replace(conversation, messages=messages))
        (start, end), *later = self._template.turn_spans(chat, index)
        # The prompt and the chat may agree on the first characters of two different tags.
        cut_tag = _UNFINISHED_TAG.search(chat.text, 0, start)
        if cut_tag:
            start = cut_tag.start()
        turn = chat.text[start : later[-1][1] if later else end]
        text = prompt + self._with_reasoning(turn, reasoning_of(messages[index]), prompt)
        # Only the start of the turn has changed, so all else keeps its distance from the end.
        shift = len(text) - start - len(turn)
        spans = [(len(prompt), end + shift), *((one + shift, two + shift) for one, two in later)]
        return ChatSequence(text, chat.moved_to(text, shift).learnt_parts(index, spans))

    def _with_reasoning(self, turn: str, reasoning: str, prompt: str) -> str:
        """Returns the turn with its reasoning, and closes a think block that the prompt opens."""
        opened = open_think_block(prompt)
        is_complete = reasoning in turn if reasoning else not opened
        if is_complete:
            return turn
        empty_block = _EMPTY_THINK_BLOCK.match(turn)
        if opened and empty_block:
            return f"{reasoning}</think>{turn[empty_block.end() :]}"
        answer = turn[empty_block.end() if empty_block else 0 :].lstrip()
        if opened:
            return f"{reasoning}\n</{opened}>\n\n{answer}"
        before, after = self._think_block
        return before + reasoning + after + answer

    @cached_property
    def _think_block(self) -> tuple[str, str]:
        """The text before and after reasoning. Some templates print it only before a tool call."""

        def turn(message: Message) -> str:
            chat = self._template.render(Conversation([_QUESTION, message], ""))
            return chat.text.removeprefix(self._template.prompt(chat.conversation, 1) or "")

        with suppress(UnusableChatError):
            plain = turn(_CALL)
            before, found, rest = turn({**_CALL, "reasoning_content": _PROBE}).partition(_PROBE)
            if found and before and rest.endswith(plain):
                return before, rest.removesuffix(plain)
        return _THINK_BLOCK


def _is_plain(conversation: Conversation) -> bool:
    """Returns whether a chat has no reasoning, and no system message after its first message."""
    has_late_system = any(message["role"] == "system" for message in conversation.messages[1:])
    return not (has_late_system or reasons(conversation))


def _append(sequences: list[ChatSequence], new: ChatSequence) -> None:
    """Appends a sequence, or merges it with the last if it continues that, as in a tool loop."""
    if sequences and new.text.startswith(sequences[-1].text):
        earlier = sequences.pop()
        new = replace(new, spans=[*earlier.spans, *new.spans])
    sequences.append(new)
