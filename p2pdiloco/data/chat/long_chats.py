"""Shortens a conversation before rendering, without changing its start."""

from dataclasses import replace

from pydantic import JsonValue

from p2pdiloco.data.chat.reasoning import THINK_TAG
from p2pdiloco.data.records import Conversation


def shortened(conversation: Conversation, num_tokens: int, num_characters: int) -> Conversation:
    """Returns the conversation with less of what lies beyond `num_tokens` or `num_characters`."""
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
