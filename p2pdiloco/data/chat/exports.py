"""Reads the conversations that chat programs export.

Exports of assistants such as ChatGPT have clear roles, and are read. Exports of messengers and some
others are only recognized, so that the user can be told to convert them.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby, takewhile
from operator import itemgetter
from typing import Any

from pydantic import JsonValue

from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import Change, Omission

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

_CHAT_MINER = ("Telegram", "WhatsApp", "Messenger or Instagram")
_SIGNATURE_CHARACTERS = 1 << 14
_CITATION = re.compile("\ue200[^\ue200\ue201]*\ue201")
_ENTITY = re.compile('\ue200[a-z_]*entity\ue202\\["[^"]*", ?"([^"]*)"[^\ue200\ue201]*\ue201')
"""Matches a name that ChatGPT shows as a link. Unlike a citation, it is part of its sentence."""
_BRACKETED_CITATION = re.compile(" ?\u3010[\\d:]+\u2020[^\u3010\u3011]*\u3011|[\ue203\ue204\ue206]")
_FOLDED_BLOCK = re.compile(
    r'^<details type="(reasoning|tool_calls|code_interpreter)"(?:(?!<details).)*?</details>\s*',
    re.DOTALL | re.MULTILINE,
)
"""Matches the HTML in which Open WebUI keeps reasoning and tools inside an answer's text."""

_ENDS_AT_PICTURE = "an exported chat is learnt only up to its first picture or recording"
_MISSING_FILES = "an exported chat is learnt without the pictures or files attached to it"
_UNKNOWN_ROLE = "an exported chat is learnt without a message whose role is unknown"
_BRANCHES = Omission("earlier edits and retries in an exported chat")
_NOT_DIALOGUE = Omission("tools, reasoning and hidden instructions in an exported chat")
_CITATIONS = Change("citation marks are removed from an exported chat")
_JOINED = Change("successive messages of one role are joined")

Said = tuple[str, str | None]
"""A role and its text, which is None for a picture or the like."""


@dataclass(frozen=True, slots=True)
class ExportedChat:
    messages: list[JsonValue]
    remarks: list[str]
    """What was left out or changed, for `DataReport.note`."""


def conversion_advice(head: str) -> str | None:
    """Returns advice if a file that begins with `head` is an export whose roles are unclear."""
    for program, signature in _SIGNATURES.items():
        if re.search(signature, head[:_SIGNATURE_CHARACTERS]):
            tool = "; the package chat-miner can parse it" if program in _CHAT_MINER else ""
            return (
                f"an export of {program}, which is not read as chats; choose whose messages the "
                'model is to learn, and convert it to rows {"messages": [{"role": "user", '
                '"content": "..."}, {"role": "assistant", "content": "..."}]}'
            ) + tool
    return None


def read_export(row: dict[str, JsonValue]) -> ExportedChat | None:
    """Returns the chat in an export of ChatGPT, Claude or Open WebUI, or None for another row.

    The messages are those that the user last saw, up to the first picture.
    """
    remarks: list[str] = []
    try:
        said = [each for each in _said(row, remarks) if each[1] != ""]
        readable = list(takewhile(lambda each: each[1] is not None, said))
        messages: list[JsonValue] = [
            {"role": role, "content": "\n\n".join(str(text) for _, text in turns)}
            for role, turns in groupby(readable, itemgetter(0))
        ]
    except (KeyError, TypeError, AttributeError) as error:
        raise RowError("a chat program's export in an unknown form; convert it") from error
    if len(readable) < len(said):
        remarks.append(_ENDS_AT_PICTURE)
    if len(messages) < len(readable):
        remarks.append(_JOINED)
    return ExportedChat(messages, remarks) if said else None


def is_export(row: dict[str, JsonValue]) -> bool:
    try:
        return read_export(row) is not None
    except RowError:
        return True


def _said(row: Any, remarks: list[str]) -> Iterator[Said]:
    """Yields the role and text of each message, or nothing if the row is not a known export."""
    match row:
        case {"mapping": dict(nodes), "title": _}:
            for node in _branch(nodes, row.get("current_node"), "parent", remarks):
                yield from _of_chatgpt(node.get("message"), remarks)
        case {"chat_messages": [{"sender": _}, *_] as messages}:
            yield from _of_claude(messages, remarks)
        case {"chat": {"messages": list(messages)}}:
            yield from _of_open_webui(messages, remarks)


def _branch(
    nodes: dict[str, Any], last: str | None, parent_key: str, remarks: list[str]
) -> list[Any]:
    """Returns the nodes from the root to `last`. Edits and retries lie on other branches."""
    unvisited = dict(nodes)
    branch = []
    name = last or next(reversed(nodes), "")
    while node := unvisited.pop(name, None):
        branch.append(node)
        name = node.get(parent_key)
    if unvisited:
        remarks.append(_BRANCHES)
    return branch[::-1]


def _of_chatgpt(message: Any, remarks: list[str]) -> Iterator[Said]:
    """Yields a ChatGPT message, unless it belongs to tools, reasoning or hidden instructions."""
    match message:
        case {"author": {"role": "user" | "assistant" as role}, "content": {"parts": list(parts)}}:
            if message.get("recipient", "all") == "all":
                is_text = all(isinstance(part, str) for part in parts)
                text = _without_citations("".join(parts)) if is_text else None
                if is_text and text != "".join(parts):
                    remarks.append(_CITATIONS)
                if is_text and _has_attachments(message):
                    remarks.append(_MISSING_FILES)
                yield role, text
                return
        case {"author": {"role": role}} if role not in ("user", "assistant", "system", "tool"):
            remarks.append(_UNKNOWN_ROLE)
            return
    if message:
        remarks.append(_NOT_DIALOGUE)


def _without_citations(text: str) -> str:
    text = _ENTITY.sub(r"\1", text)
    text = _BRACKETED_CITATION.sub("", text)
    return _CITATION.sub("", text)


def _has_attachments(message: Any) -> bool:
    metadata = message.get("metadata")
    return isinstance(metadata, dict) and bool(metadata.get("attachments"))


def _of_claude(messages: Any, remarks: list[str]) -> Iterator[Said]:
    """Yields the messages of a chat with Claude. Attached texts come before a message's own."""
    if "parent_message_uuid" in messages[-1]:
        by_uuid = {message["uuid"]: message for message in messages}
        messages = _branch(by_uuid, None, "parent_message_uuid", remarks)
    for message in messages:
        parts = message.get("content") or ()
        texts = [part["text"] for part in parts if part["type"] == "text"]
        if len(texts) < len(parts):
            remarks.append(_NOT_DIALOGUE)
        if not texts:
            texts = [message["text"]]
        attached = [file["extracted_content"] for file in message.get("attachments") or ()]
        if len(message.get("files") or ()) > sum(map(bool, attached)):
            remarks.append(_MISSING_FILES)
        if any(part["type"] == "tool_use" and part.get("name") == "artifacts" for part in parts):
            remarks.append("an exported answer is learnt without the artifact that it presents")
        yield message["sender"], "\n\n".join(attached + texts)


def _of_open_webui(messages: Any, remarks: list[str]) -> Iterator[Said]:
    for message in messages:
        if message.get("files"):
            remarks.append(_MISSING_FILES)
        text = "".join(message["content"])
        if message["role"] == "assistant" and _FOLDED_BLOCK.search(text):
            text = _FOLDED_BLOCK.sub("", text)
            remarks.append(_NOT_DIALOGUE)
        yield message["role"], text
