"""Finds an answer's reasoning, and puts it where a chat template expects it."""

import re
from collections.abc import Callable

from p2pdiloco.data.records import Conversation, Message

REASONING_KEYS = ("reasoning_content", "thinking", "reasoning", "thought")

THINK_TAG = re.compile("(</?think>)")

_OPENING_TAG = re.compile(r"<(think|thought)>\Z")
_PROBE = "4096817235"


def reasoning_of(message: Message) -> str:
    """Returns an answer's reasoning, from a key of its own or else from a think block."""
    for key in (*REASONING_KEYS, "tool_plan"):
        text = message.get(key)
        if text and isinstance(text, str):
            return text.strip()
    content = str(message.get("content") or "")
    before_closing = content.rpartition("</think>")[0]
    return before_closing.rpartition("<think>")[2].strip()


def reasons(conversation: Conversation) -> bool:
    """Returns whether any answer of a chat has reasoning that is not blank."""
    answers = (message for message in conversation.messages if message["role"] == "assistant")
    return any(map(reasoning_of, answers))


def open_think_block(prompt: str) -> str | None:
    """Returns the name of the tag with which a prompt opens a think block at its end, or None."""
    found = _OPENING_TAG.search(prompt.rstrip()[-len("<thought>") :])
    return found[1] if found else None


def without_reasoning(message: Message) -> Message:
    """Returns the message without its reasoning, wherever it has that."""
    if not has_reasoning(message):
        return message
    key = REASONING_KEYS[0]
    return {
        name: value for name, value in with_reasoning_under(key, message).items() if name != key
    }


def has_reasoning(message: Message) -> bool:
    if message["role"] != "assistant":
        return False
    has_key = any(key in message for key in REASONING_KEYS)
    return has_key or "think>" in str(message.get("content"))


def reasoning_key(render: Callable[[Message], str]) -> str | None:
    """Returns the message key under which a template takes reasoning.

    Returns None if reasoning can only go into the content. `render` renders a chat that ends with
    the given answer, and returns "" if the template refuses it.
    """
    answer: Message = {"role": "assistant", "content": "A"}
    for key in REASONING_KEYS:
        if _PROBE in render({**answer, key: _PROBE}):
            return key
    # A template that writes an empty think block by itself needs a key too. With the reasoning in
    # the content, the answer would have two blocks.
    before_answer = render({**answer, "content": _PROBE}).partition(_PROBE)[0]
    return REASONING_KEYS[0] if before_answer.rstrip().endswith("</think>") else None


def with_reasoning_under(key: str, message: Message) -> Message:
    """Moves the reasoning to `key`, from the other keys and from the beginning of the content."""
    if not has_reasoning(message):
        return message
    moved = {name: value for name, value in message.items() if name not in REASONING_KEYS}
    values = (message.get(name) for name in REASONING_KEYS)
    thoughts = [value for value in values if isinstance(value, str)]
    before, closing, answer = str(message.get("content") or "").partition("</think>")
    block = before.lstrip().removeprefix("<think>")
    if closing and "<think>" not in block:
        thoughts.append(block.strip())
        moved["content"] = answer.lstrip("\n")
    distinct_thoughts = [text for text in dict.fromkeys(thoughts) if text.strip()]
    if distinct_thoughts:
        moved[key] = "\n\n".join(distinct_thoughts)
    return moved
