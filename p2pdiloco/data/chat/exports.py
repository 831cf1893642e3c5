"""Reads the conversations that chat programs export.

Exports of assistants such as ChatGPT have clear roles, and are read. Exports of messengers and some
others are only recognized, so that the user can be told to convert them.
"""

import re
from collections.abc import Iterator
from itertools import groupby, takewhile
from operator import itemgetter
from typing import Any

from pydantic import JsonValue

from p2pdiloco.data.limits import RowError

_SIGNATURES = {
    "Telegram": r'"from_id": ?"(user|channel)\d|"type": ?"personal_chat"|class="message default',
    "Discord": r'\A\{\s*"guild":|\A"?AuthorID"?,|"Contents": ?".*\s*"Attachments"|\A=+\nGuild: '
    r"|\AID,Timestamp,Contents",
    "Slack": r'"ts": ?"\d{10}\.\d{6}"',
    "WhatsApp": r"\A\W{0,2}\d+[./-]\d+[./-]\d+,? \d+[:.]\d\d[^\n\]-]{0,9}(\] |- ).*\n(.*\n){0,9}?"
    r"\W{0,2}\d+[./-]\d+[./-]\d+,? \d+[:.]\d\d[^\n\]-]{0,9}(\] |- )[^:\n]{1,40}: ",
    "Messenger or Instagram": r'"sender_name": ?"[^"]*",\s*"timestamp_ms"',
    "Gemini": r'"header": ?"Gemini Apps"',
    "SillyTavern": r'"is_user": ?(true|false)',
}
"""For each program, a pattern that matches near the start of its exports."""

_SIGNATURE_CHARACTERS = 1 << 14
_CITATION = re.compile("\ue200[^\ue200\ue201]*\ue201")

Said = tuple[str, str | None]
"""A role and its text, which is None for a picture or the like."""


def conversion_advice(head: str) -> str | None:
    """Returns advice if a file that begins with `head` is an export whose roles are unclear."""
    for program, signature in _SIGNATURES.items():
        if re.search(signature, head[:_SIGNATURE_CHARACTERS]):
            return (
                f"an export of {program}, which is not read as chats; choose whose messages the "
                'model is to learn, and convert it to rows {"messages": [{"role": "user", '
                '"content": "..."}, {"role": "assistant", "content": "..."}]}'
            )
    return None


def exported_messages(row: dict[str, JsonValue]) -> JsonValue:
    """Returns the messages in an export of ChatGPT, Claude or Open WebUI, or None for another row.

    The messages are those that the user last saw, up to the first picture.
    """
    try:
        said = [(role, text) for role, text in _said(row) if text != ""]
        readable = takewhile(lambda each: each[1] is not None, said)
        messages: list[JsonValue] = [
            {"role": role, "content": "\n\n".join(str(text) for _, text in turns)}
            for role, turns in groupby(readable, itemgetter(0))
        ]
    except (KeyError, TypeError, AttributeError) as error:
        raise RowError("a chat program's export in an unknown form; convert it") from error
    return messages if said else None


def _said(row: Any) -> Iterator[Said]:
    """Yields the role and text of each message, or nothing if the row is not a known export."""
    match row:
        case {"mapping": dict(nodes), "title": _}:
            for node in _branch(nodes, row.get("current_node"), "parent"):
                yield from _of_chatgpt(node.get("message"))
        case {"chat_messages": [{"sender": _}, *_] as messages}:
            yield from _of_claude(messages)
        case {"chat": {"messages": list(messages)}}:
            yield from ((each["role"], "".join(each["content"])) for each in messages)


def _branch(nodes: dict[str, Any], last: str | None, parent_key: str) -> list[Any]:
    """Returns the nodes from the root to `last`. Edits and retries lie on other branches."""
    unvisited = dict(nodes)
    branch = []
    name = last or next(reversed(nodes), "")
    while node := unvisited.pop(name, None):
        branch.append(node)
        name = node.get(parent_key)
    return branch[::-1]


def _of_chatgpt(message: Any) -> Iterator[Said]:
    """Yields a ChatGPT message, unless it belongs to tools, reasoning or hidden instructions."""
    match message:
        case {"author": {"role": "user" | "assistant" as role}, "content": {"parts": list(parts)}}:
            if message.get("recipient", "all") == "all":
                is_text = all(isinstance(part, str) for part in parts)
                text = _CITATION.sub("", "".join(parts)) if is_text else None
                yield role, text


def _of_claude(messages: Any) -> Iterator[Said]:
    """Yields the messages of a chat with Claude. Attached texts come before a message's own."""
    if "parent_message_uuid" in messages[-1]:
        by_uuid = {message["uuid"]: message for message in messages}
        messages = _branch(by_uuid, None, "parent_message_uuid")
    for message in messages:
        parts = message.get("content") or ()
        texts = [part["text"] for part in parts if part["type"] == "text"]
        if not texts:
            texts = [message["text"]]
        attached = [file["extracted_content"] for file in message.get("attachments") or ()]
        yield message["sender"], "\n\n".join(attached + texts)
