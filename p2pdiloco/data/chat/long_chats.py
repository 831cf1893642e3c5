"""Shortens a chat that is too long, or splits it into pieces that each learn some of its answers.

A piece has the chat's system message and tools, and then a run of its messages that ends with an
answer. If that run begins in the middle of an agent's work, the user's request comes before it. A
run never begins between a tool call and its result.

Each piece grows from the first answer that is not learnt yet, and the message that it replies to:

1. History takes up to half of the room that is left.
2. As many further answers follow as fit.
3. Older history fills the rest.

A message is therefore in about two pieces, however long the chat is. Every candidate is measured by
its longest sequence, since a message's tokens may depend on those around it.
"""

import json
from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import accumulate, takewhile

from pydantic import JsonValue

from p2pdiloco.data.chat.reasoning import THINK_TAG
from p2pdiloco.data.chat.rendering import IRREGULAR_TURNS_MAX, is_empty
from p2pdiloco.data.records import Conversation, Message

HISTORY_SHARE = 0.5
"""The share of a piece's room that history gets before further answers do. The trained tokens grow
by a factor of about 1 / (1 - share)."""

USUAL_CHARACTERS_PER_TOKEN = 4
"""The ratio by which the tokens of a piece are estimated if it is too large to measure."""


@dataclass(frozen=True, slots=True)
class PlannedPiece:
    """A piece of a chat. It is too long only if it has one answer, and no history to drop."""

    conversation: Conversation | None
    """The piece, or None if its answer surely begins beyond the length."""
    num_answers: int
    num_tokens: int
    share: float
    """The share of the chat's answers that the piece learns, by their size."""


@dataclass(frozen=True, slots=True)
class _Start:
    """A message at which a piece's run may begin, and the request that must then precede it."""

    index: int
    request: range = range(0)


class ChatSplitter:
    """Plans the pieces of one chat, of at most `length` tokens each.

    `count_tokens` measures a piece. It gets none with more than `characters_max` characters or
    `length` messages, so the work on an answer does not grow with the chat.

    In the methods, a piece is given by `start`, an index into `_starts`, and by `end`, the index of
    the first message after it.
    """

    def __init__(
        self,
        chat: Conversation,
        length: int,
        characters_max: int,
        count_tokens: Callable[[Conversation], int],
    ) -> None:
        messages = chat.messages
        self._chat = chat
        self._length = length
        self._characters_max = characters_max
        self._count_tokens = count_tokens
        self._num_system = len(list(takewhile(lambda each: each["role"] == "system", messages)))
        self._starts = list(_starts(messages, self._num_system))
        self._answers = [
            index
            for index, message in enumerate(messages)
            if message["role"] == "assistant"
            and index not in chat.context_turns
            and not is_empty(message)
        ]
        self._sizes = [sum(map(_size, message.values())) for message in messages]
        self._sizes_before = list(accumulate(self._sizes, initial=0))
        self._tools_size = _size(chat.tools)
        self._first_learnt = 0
        """The first answer that the current piece learns. Those before it are only history."""
        self._measured: dict[tuple[int, int], int] = {}

    def pieces(self) -> Iterator[PlannedPiece]:
        """Yields the pieces in order. Each answer is learnt in exactly one of them."""
        total_size = sum(self._sizes[index] for index in self._answers)
        num_done = 0
        num_learnt = 1
        while num_done < len(self._answers):
            candidates = self._answers[num_done : num_done + IRREGULAR_TURNS_MAX]
            self._first_learnt = candidates[0]
            self._measured.clear()
            start, num_learnt = self._grow(candidates, guess=num_learnt)
            learnt = candidates[:num_learnt]
            end = learnt[-1] + 1
            piece = None if self._is_huge(start, learnt[0]) else self._piece(start, end)
            share = sum(self._sizes[index] for index in learnt) / total_size
            yield PlannedPiece(piece, num_learnt, self._num_tokens(start, end), share)
            num_done += num_learnt

    def _grow(self, answers: list[int], guess: int) -> tuple[int, int]:
        """Returns the next piece's place in `_starts`, and how many of `answers` it learns.

        `guess` is the likely number of answers, with which the searches take fewer measurements.
        """
        start = self._latest_start(answers[0])
        end = answers[0] + 1
        least = self._num_tokens(start, end)
        if least > self._length:
            return start, 1
        history_limit = least + int(HISTORY_SHARE * (self._length - least))
        start = self._earliest_start(start, end, history_limit, guess - 1)

        def fits(num_further: int) -> bool:
            return self._num_tokens(start, answers[num_further] + 1) <= self._length

        num_further = _most(fits, len(answers) - 1, guess - 1)
        end = answers[num_further] + 1
        return self._earliest_start(start, end, self._length, 0), 1 + num_further

    def _latest_start(self, answer: int) -> int:
        """Returns the last start that includes the message before this answer, if there is one."""
        return max(0, bisect_left(self._starts, answer, key=lambda start: start.index) - 1)

    def _earliest_start(self, start: int, end: int, tokens_max: int, guess: int) -> int:
        """Moves `start` back for as long as the piece has at most `tokens_max` tokens."""

        def fits(num_back: int) -> bool:
            return self._num_tokens(start - num_back, end) <= tokens_max

        return start - _most(fits, start, guess)

    def _num_tokens(self, start: int, end: int) -> int:
        if self._is_huge(start, end):
            estimate = self._num_characters(start, end) // USUAL_CHARACTERS_PER_TOKEN
            return max(estimate, self._length + 1)
        if (start, end) not in self._measured:
            self._measured[start, end] = self._count_tokens(self._piece(start, end))
        return self._measured[start, end]

    def _is_huge(self, start: int, end: int) -> bool:
        """Returns whether a piece is so far beyond the length that it is not measured."""
        if sum(map(len, self._runs(start, end))) > self._length:
            return True
        return self._num_characters(start, end) > self._characters_max

    def _num_characters(self, start: int, end: int) -> int:
        before = self._sizes_before
        sizes = (before[run.stop] - before[run.start] for run in self._runs(start, end))
        return self._tools_size + sum(sizes)

    def _runs(self, start: int, end: int) -> list[range]:
        """Returns the indexes of a piece's system message, request and other messages."""
        first = self._starts[start]
        return [range(self._num_system), first.request, range(first.index, end)]

    def _piece(self, start: int, end: int) -> Conversation:
        """Returns a piece in which the answers that earlier pieces learn are only context."""
        chat = self._chat
        indexes = [index for run in self._runs(start, end) for index in run]
        context_turns = frozenset(
            place
            for place, index in enumerate(indexes)
            if index < self._first_learnt or index in chat.context_turns
        )
        context_parts = {
            place: chat.context_parts[index]
            for place, index in enumerate(indexes)
            if index in chat.context_parts
        }
        messages = [chat.messages[index] for index in indexes]
        piece = Conversation(messages, chat.origin, chat.tools, context_turns, context_parts)
        return replace(piece, is_rendered=chat.is_rendered)


def shortened(conversation: Conversation, num_tokens: int, num_characters: int) -> Conversation:
    """Returns the conversation with less of what lies beyond `num_tokens` or `num_characters`.

    Its start does not change, so this saves rendering what would be cut off anyway.
    """
    conversation = _without_late_exchanges(conversation, num_tokens)
    values = (value for message in conversation.messages for value in message.values())
    if not any(isinstance(value, str) and len(value) > 2 * num_characters for value in values):
        return conversation
    messages = list(conversation.messages)
    for index, message in enumerate(conversation.messages):
        if index not in conversation.context_parts:
            messages[index] = {
                key: _without_middle(value, num_characters) for key, value in message.items()
            }
    return replace(conversation, messages=messages)


def _starts(messages: list[Message], first: int) -> Iterator[_Start]:
    """Yields the starts from message `first` on: each question, and each later step of an agent."""
    awaiting_result = _awaiting_result(messages)
    request = range(0)
    for index in range(first, len(messages)):
        message = messages[index]
        follows_request = request.stop == index
        is_question = message["role"] == "user" and not _is_result(message)
        is_step = message["role"] == "assistant" and not follows_request
        may_start = index not in awaiting_result
        if index == first or (is_question and may_start):
            yield _Start(index)
        elif is_step and may_start:
            yield _Start(index, request)
        if is_question:
            request = range(request.start if follows_request else index, index + 1)


def _awaiting_result(messages: list[Message]) -> set[int]:
    """Returns the indexes of the messages that lie between a tool call and its result.

    A result with no known id belongs to the assistant's latest turn, which may be several messages
    with calls in a row.
    """
    index_by_id: dict[str, int] = {}
    last_result_by_call: dict[int, int] = {}
    latest_turn = None
    for index, message in enumerate(messages):
        calls = message.get("tool_calls")
        if isinstance(calls, list):
            ids = [str(call["id"]) for call in calls if isinstance(call, dict) and "id" in call]
            index_by_id.update(dict.fromkeys(ids, index))
        follows_call = index > 0 and messages[index - 1].get("tool_calls")
        if message["role"] == "assistant" and not follows_call:
            latest_turn = index
        elif _is_result(message) and latest_turn is not None:
            call_index = index_by_id.get(str(message.get("tool_call_id")), latest_turn)
            last_result_by_call[call_index] = index
    awaiting: set[int] = set()
    covered = 0
    for call_index, result_index in sorted(last_result_by_call.items()):
        awaiting.update(range(max(covered, call_index + 1), result_index))
        covered = max(covered, result_index)
    return awaiting


def _is_result(message: Message) -> bool:
    """Returns whether this is a tool's result, which data for Qwen may hold in a user's message."""
    if message["role"] == "user":
        return str(message.get("content")).lstrip().startswith("<tool_response>")
    return message["role"] == "tool"


def _size(value: object) -> int:
    return len(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False))


def _most(fits: Callable[[int], bool], limit: int, guess: int) -> int:
    """Returns the largest number up to `limit` that fits, given that 0 does.

    It is an exponential search around `guess`. Even if `fits` is not monotonic, the result fits.
    """
    fitting = 0
    too_many = limit + 1
    number = min(max(guess, 1), limit)
    step = 1
    while too_many - fitting > 1:
        if not fitting < number < too_many:
            number = (fitting + too_many) // 2
        if fits(number):
            fitting = number
            number += step
        else:
            too_many = number
            number -= step
        step *= 2
    return fitting


def _without_late_exchanges(conversation: Conversation, num_tokens: int) -> Conversation:
    """Drops the exchanges beyond `num_tokens`, counting one token for each message.

    The last exchange stays, because templates render it differently from the others.
    """
    messages = conversation.messages
    late_questions = [i for i in range(num_tokens, len(messages)) if messages[i]["role"] == "user"]
    if len(late_questions) < 2:
        return conversation
    head = range(late_questions[0])
    return replace(
        conversation,
        messages=messages[: late_questions[0]] + messages[late_questions[-1] :],
        context_turns=conversation.context_turns.intersection(head),
        context_parts={i: pieces for i, pieces in conversation.context_parts.items() if i in head},
    )


def _without_middle(value: JsonValue, size: int) -> JsonValue:
    """Cuts the middle out of a long text, and keeps `size` characters at each end.

    The end of the text and its think tags stay, since templates look at them.
    """
    if not isinstance(value, str) or len(value) <= 2 * size:
        return value
    parts = THINK_TAG.split(value)
    return "".join(part if len(part) <= 2 * size else part[:size] + part[-size:] for part in parts)
