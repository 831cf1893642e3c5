"""Builds a conversation from a row: messages, or a prompt and its answer.

A row's `shape` names the columns that hold it, such as ("messages",) or ("question", "answer").
Other columns may add a system message, tools, a context or a history. `is_pair` says that the row
is one side of a preference pair. *Remarks* are the sentences for the report on what was changed or
left out.
"""

import re
from dataclasses import replace

from pydantic import JsonValue

from p2pdiloco.data.cells import as_text, is_blank, structured
from p2pdiloco.data.chat.turns import (
    Turn,
    is_message,
    read_content,
    read_tools,
    read_turns,
    turn,
    with_calls_joined,
)
from p2pdiloco.data.column_names import CONTEXTS, SYSTEMS, TOOLS
from p2pdiloco.data.limits import NothingToLearnError, RowError
from p2pdiloco.data.records import Conversation, Message

_MESSAGES_AS_TEXT = re.compile(r"""\s*\[\s*\{\s*["'](role|from|content|parts)["']\s*:""")
_ANSWER_AS_TEXT = re.compile(
    r'\s*\{\s*"(role|from)"\s*:\s*"(assistant|gpt)"\s*,\s*"(content|value)"'
)
_ROLE_KEY = re.compile(r"""["'](role|from)["']\s*:\s*["'](user|human|assistant|gpt)["']""")

Cells = dict[str, JsonValue]

_Shape = tuple[str | None, ...]
"""The column of a chat, or those of a prompt and its answer. None stands for no answer."""


def read_conversation(
    cells: Cells,
    shape: tuple[str, ...],
    origin: str,
    system: str | None,
    *,
    is_pair: bool,
) -> tuple[Conversation, list[str]]:
    """Returns the conversation in the columns of `shape`, and the remarks on its messages.

    In a preference pair only the last answer is learnt. The turns before it are the prompt that
    both sides share.
    """
    is_one_exchange = len(cells) == len(shape) == 2 and not (system or is_pair)
    if is_one_exchange and all(map(_is_plain_text, cells.values())):  # Most tables have only these.
        question: Message = {"role": "user", "content": str(cells[shape[0]])}
        answer: Message = {"role": "assistant", "content": str(cells[shape[1]])}
        return Conversation([question, answer], origin), []
    turns, tools = _read(cells, shape, system, is_pair=is_pair)
    answers = _answers(turns, is_pair=is_pair)
    if not any(answers.values()):
        error_type = NothingToLearnError if answers else RowError
        raise error_type("the conversation has no assistant message to learn")
    conversation = Conversation(
        [each.message for each in turns],
        origin,
        read_tools(tools),
        frozenset(index for index, is_learnt in answers.items() if not is_learnt),
        {index: turns[index].pieces for index in answers if turns[index].pieces},
        marked_turns=frozenset(i for i in answers if turns[i].pieces or not turns[i].is_learnt),
    )
    return conversation, [remark for each in turns for remark in each.remarks]


def read_question(
    cells: Cells, column: str, origin: str, *, is_chat: bool
) -> tuple[Conversation, list[str]]:
    """Is like `read_conversation`, but ends before the answer, which the row need not have.

    `column` holds a prompt, or with `is_chat`, a chat whose last answer is left out.
    """
    shape = (column,) if is_chat else (column, None)
    turns, tools = _read(cells, shape, None, is_pair=False)
    while is_chat and turns and turns[-1].role == "assistant":
        turns.pop()
    if not turns:
        raise RowError(f"column {column} has no message before its answer")
    conversation = Conversation([each.message for each in turns], origin, read_tools(tools))
    return conversation, [remark for each in turns for remark in each.remarks]


def with_other_answer(
    chat: Conversation, value: JsonValue, column: str
) -> tuple[Conversation, list[str]] | None:
    """Returns the chat with `value` in place of its last answer, and the remarks on `value`.

    Returns None if `value` has a user message, and is therefore a chat of its own.
    """
    answer = with_calls_joined(_answer(value, column, is_pair=True))
    roles = [each.role for each in answer]
    if "user" in roles:
        return None
    # An answer that includes tool results also replaces the tool results at the end of the chat.
    replaced = ("assistant", "tool") if "tool" in roles else ("assistant",)
    messages = list(chat.messages)
    while messages and messages[-1]["role"] in replaced:
        messages.pop()
    messages += [each.message for each in answer]
    remarks = [remark for each in answer for remark in each.remarks]
    return Conversation(messages, chat.origin, chat.tools), remarks


def holds_messages(value: JsonValue) -> bool:
    """Returns whether a value is a message, a list with messages, or such a list as a string."""
    if isinstance(value, str):
        return bool(_MESSAGES_AS_TEXT.match(value) and _ROLE_KEY.search(value))
    items = value if isinstance(value, list) else [value]
    return any(map(is_message, items))


def _is_plain_text(value: JsonValue) -> bool:
    return isinstance(value, str) and bool(value.strip()) and not holds_messages(value)


def _read(
    cells: Cells, shape: _Shape, system: str | None, *, is_pair: bool
) -> tuple[list[Turn], JsonValue]:
    """Returns a row's turns, beginning with any system message, and its cell of tools."""
    cells = {name: value for name, value in cells.items() if not is_blank(value)}
    missing = [name for name in shape if name is not None and name not in cells]
    if missing:
        raise RowError(f"column {missing[0]} is empty")
    optional_cells = {name: value for name, value in cells.items() if name not in shape}
    turns = with_calls_joined(_turns(cells, shape, optional_cells, is_pair=is_pair))
    for name in SYSTEMS:
        if name in optional_cells:
            turns = _with_system(turns, optional_cells[name])
    if system and turns and turns[0].role != "system":
        turns = [turn("system", system), *turns]
    return turns, next((optional_cells[name] for name in TOOLS if name in optional_cells), None)


def _turns(cells: Cells, shape: _Shape, optional_cells: Cells, *, is_pair: bool) -> list[Turn]:
    """Reads the turns from one column of messages, or from the columns of a prompt and answer."""
    first, last = str(shape[0]), shape[-1]
    if len(shape) == 1:
        return _messages(cells[first], first)
    prompt = _prompt(cells[first], first, optional_cells)
    answer = [] if last is None else _answer(cells[last], last, is_pair=is_pair)
    history = _history(optional_cells.get("history"))
    return history + _joined(prompt, answer, is_pair=is_pair)


def _answers(turns: list[Turn], *, is_pair: bool) -> dict[int, bool]:
    """Returns whether each of the assistant's turns is learnt, by the turn's index."""
    first_learnt = 0
    if is_pair:
        questions = [index for index, each in enumerate(turns) if each.role == "user"]
        first_learnt = max(questions, default=0)
    return {
        index: each.is_learnt and not each.is_in_prompt and index >= first_learnt
        for index, each in enumerate(turns)
        if each.role == "assistant"
    }


def _messages(value: JsonValue, column: str) -> list[Turn]:
    value = structured(value, f"column {column}")
    return read_turns([value] if is_message(value) else value, column)


def _side(value: JsonValue, column: str, role: str) -> list[Turn]:
    """Reads a prompt or an answer. Plain text becomes a single message with this role."""
    if holds_messages(value):
        return _messages(value, column)
    return [turn(role, as_text(value, f"column {column}"))]


def _answer(value: JsonValue, column: str, *, is_pair: bool) -> list[Turn]:
    if is_pair and isinstance(value, str) and _ANSWER_AS_TEXT.match(value):
        value = structured(value, f"column {column}")
    return _side(value, column, "assistant")


def _prompt(value: JsonValue, column: str, optional_cells: Cells) -> list[Turn]:
    """Reads the prompt, with any context columns appended. Answers inside it are not learnt."""
    contexts = [
        as_text(optional_cells[name], f"column {name}")
        for name in CONTEXTS
        if name in optional_cells
    ]
    if contexts:
        return [turn("user", "\n\n".join([as_text(value, column), *contexts]))]
    return [replace(each, is_in_prompt=True) for each in _side(value, column, "user")]


def _joined(prompt: list[Turn], answer: list[Turn], *, is_pair: bool) -> list[Turn]:
    """Joins the prompt and the answer.

    In preference data one of them often repeats turns of the other, and the repeats are dropped.
    """
    if not is_pair:
        return prompt + answer
    if _questions(answer).issuperset(_questions(prompt)):
        if any(each.role == "system" for each in answer):
            return answer
        return [each for each in prompt if each.role == "system"] + answer
    while prompt[-1].role == "assistant" and answer and answer[0].role == "assistant":
        prompt.pop()
    return prompt + answer


def _questions(turns: list[Turn]) -> set[str]:
    return {str(each.message["content"]).strip() for each in turns if each.role == "user"}


def _history(value: JsonValue) -> list[Turn]:
    """Reads the column `history`, which holds messages or [question, answer] pairs."""
    pairs = structured(value, "column history") or []
    if holds_messages(pairs):
        return read_turns(pairs, "history")
    turns = []
    for pair in pairs if isinstance(pairs, list) else [pairs]:
        match pair:
            case [str(question), str(answer)]:
                turns += [turn("user", question), turn("assistant", answer)]
            case _:
                raise RowError("column history is not a list of [question, answer] pairs")
    return turns


def _with_system(turns: list[Turn], value: JsonValue) -> list[Turn]:
    """Prepends the system column's message. Raises RowError if the chat has a different one."""
    if isinstance(value, dict):
        value = value.get("parts", value.get("content", value))
    content = read_content(value)
    system = content.text
    if not system:
        return turns
    if not turns or turns[0].role != "system":
        return [replace(turn("system", system), remarks=tuple(content.remarks)), *turns]
    if turns[0].message["content"] != system:
        raise RowError("the system column differs from the conversation's system message")
    return turns
