"""Reads the chats that ChatGPT, Claude and Open WebUI export, as their user last saw them.

Each app's messages become `_Part`s, and one set of rules turns those into a chat:

- The successive parts of one role are one message.
- An answer that is unfinished or rated down stays as context, and is not learnt.
- The chat ends before a message that is incomplete in the export, for example because it had a
  picture. All that follows may refer to what is missing.

Exports of messengers and some others have no clear roles. They are only recognized, so that the
user can be told to convert them.
"""

import re
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from dataclasses import dataclass
from itertools import dropwhile, groupby
from pathlib import PurePath
from typing import Any

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, parse_json
from p2pdiloco.data.limits import CHUNK_BYTES, ROW_CHARACTERS_MAX, RowError
from p2pdiloco.data.marks import label_truth
from p2pdiloco.data.records import ExportedAnswers, Omission
from p2pdiloco.errors import UserError

_CITATION = re.compile("\ue200[^\ue200\ue201]*\ue201")
_ENTITY = re.compile('\ue200[a-z_]*entity\ue202\\["[^"]*", ?"([^"]*)"[^\ue200\ue201]*\ue201')
"""Matches a name that ChatGPT shows as a link. Unlike a citation, it is part of its sentence."""
_BRACKETED_CITATION = re.compile(" ?\u3010[\\d:]+\u2020[^\u3010\u3011]*\u3011|[\ue203\ue204\ue206]")
_FOLDED_BLOCK = re.compile(
    r'^<details type="(?:reasoning|tool_calls|code_interpreter)"(?:(?!<details).)*?</details>\s*',
    re.DOTALL | re.MULTILINE,
)
"""Matches the HTML in which Open WebUI keeps reasoning and tools inside an answer's text."""
_STAND_IN = re.compile(r"```\s*This block is not supported on your|<ant(Artifact|Thinking)\b")
"""Matches what Claude writes into a text in place of something that the app shows otherwise."""

_CHATGPT_HIDDEN = ("user_editable_context", "model_editable_context", "reasoning_recap")
_CHATGPT_SHOWING_TOOLS = ("canmore.", "dalle.")
_CLAUDE_SHOWING_TOOLS = ("artifacts", "create_file", "present_files")
"""The tools whose work is shown as a part of the answer."""


BESIDE_CONVERSATIONS = Omission(
    "the files beside an export's conversations, such as uploads (name one to train on it)"
)

RATINGS_FILE = "message_feedback.json"
"""The file beside ChatGPT's conversations that has the user's ratings of answers."""

_CONVERSATIONS_NAME = re.compile(r"conversations(-\d+)?\.json")
_CONVERSATIONS_KEY = re.compile(rb'"mapping":\s*\{|"chat_messages":\s*\[')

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
"""For each program whose roles are unclear, a pattern for the start of its exports."""

_CHAT_MINER = ("Telegram", "WhatsApp", "Messenger or Instagram")
_SIGNATURE_CHARACTERS = 1 << 14


@dataclass(frozen=True, slots=True)
class _Part:
    """A message or a part of one. An answer's reasoning or call of a tool has no text."""

    role: str
    text: str = ""
    is_readable: bool = True
    """False if the user saw more than the text, such as a picture or a file."""
    is_stopped: bool = False
    is_rejected: bool = False
    expects_more: bool = False
    """Whether the answer is unfinished unless another part follows."""


_THOUGHT_OR_TOOL_CALL = _Part("assistant", expects_more=True)
_UNREADABLE_ANSWER = _Part("assistant", is_readable=False)


def with_exports_read(
    rows: Iterable[Row], rejected_ids: Container[str], counts: ExportedAnswers
) -> Iterator[Row]:
    """Yields the rows, with a row of `messages` for each exported chat that has an answer to learn.

    `rejected_ids` are those of the answers that another file rates down.
    """
    has_rows = False
    first_empty = ""
    for origin, row in rows:
        parts = _exported_parts(row, rejected_ids)
        try:
            chat: JsonValue | RowError = row if parts is None else _chat(parts, counts)
        except LookupError, TypeError, AttributeError:
            chat = RowError("a chat program's export in an unknown form; convert it")
        if parts is None or chat:
            has_rows = True
            yield origin, chat
        else:
            first_empty = first_empty or origin
    if first_empty and not has_rows:
        yield first_empty, RowError("no exported chat has a finished answer that can be read")


def is_export(row: JsonValue) -> bool:
    return _exported_parts(row, ()) is not None


def beside_conversations[Path: PurePath](
    files: Collection[Path], read: Callable[[Path, int], bytes]
) -> set[Path]:
    """Returns the files in or below the folder of an export that are not its conversations.

    `read` returns the first bytes of a file, up to the given number.
    """
    conversations = {
        file
        for file in files
        if _CONVERSATIONS_NAME.fullmatch(file.name)
        and _CONVERSATIONS_KEY.search(read(file, CHUNK_BYTES))
    }
    folders = {file.parent for file in conversations}
    inside = (file for file in files if folders and not folders.isdisjoint(file.parents))
    return set(inside) - conversations


def rejected_ids(name: str, read: Callable[[int], bytes], place: str) -> frozenset[str]:
    """Returns the ids of the answers that are rated down in the file of this name.

    `read` returns the first bytes of the `RATINGS_FILE` beside it, or none if there is none.
    """
    if not _CONVERSATIONS_NAME.fullmatch(name):
        return frozenset()
    try:
        text = read(ROW_CHARACTERS_MAX).decode("utf-8-sig", "replace")
        ratings: Any = parse_json(text or "[]", "the file")
        rejected = [each for each in ratings if _is_rated_down(each.get("rating"))]
        return frozenset(each.get("message_id") or each["id"] for each in rejected)
    except (RowError, KeyError, TypeError, AttributeError) as error:
        raise UserError(
            f"{place}: the ratings in {RATINGS_FILE} beside it cannot be read; export the chats "
            "again, or remove that file to learn answers whatever their rating"
        ) from error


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


def _exported_parts(row: Any, rejected_ids: Container[str]) -> Iterator[_Part] | None:
    """Returns the parts of an exported chat, which are read lazily, or None for another row."""
    match row:
        case {"mapping": dict(), "title": _}:
            return _of_chatgpt(row, rejected_ids)
        case {"chat_messages": [] | [{"sender": _}, *_]}:
            return _of_claude(row)
        case {"chat": {"messages": list()} | {"history": {"messages": dict()}} as chat}:
            return _of_open_webui(chat)
        case {"history": {"messages": dict(), "currentId": _}}:
            return _of_open_webui(row)
    return None


def _chat(parts: Iterable[_Part], counts: ExportedAnswers) -> JsonValue:
    """Returns a row with the messages up to the last answer that is learnt, or None.

    An earlier answer that is only context gets the `weight` 0. All answers are counted in `counts`.
    """
    messages: list[JsonValue] = []
    num_kept = 0
    has_ended = False
    shown = dropwhile(_is_empty_answer, parts)
    for role, group in groupby(shown, lambda part: part.role):
        own = list(group)
        text = "\n\n".join(part.text for part in own if part.text)
        has_ended |= not (text.strip() and all(part.is_readable for part in own))
        message: dict[str, JsonValue] = {"role": role, "content": text}
        messages.append(message)
        if role != "assistant":
            continue
        counts.total += 1
        if has_ended:
            counts.num_unreadable += 1
        elif own[-1].expects_more or any(part.is_stopped for part in own):
            counts.num_unfinished += 1
            message["weight"] = 0
        elif any(part.is_rejected for part in own):
            counts.num_rejected += 1
            message["weight"] = 0
        else:
            num_kept = len(messages)
    return {"messages": messages[:num_kept]} if num_kept else None


def _is_empty_answer(part: _Part) -> bool:
    return part.role == "assistant" and part.is_readable and not part.text


def _branch(nodes: dict[str, Any], last: str | None, parent_key: str) -> list[Any]:
    """Returns the nodes from the root to `last`. Edits and retries lie on other branches."""
    unvisited = dict(nodes)
    branch = []
    name = last if last in nodes else next(reversed(nodes), "")
    while node := unvisited.pop(name, None):
        branch.append(node)
        name = node.get(parent_key)
    return branch[::-1]


def _of_chatgpt(chat: Any, rejected_ids: Container[str]) -> Iterator[_Part]:
    for node in _branch(chat["mapping"], chat.get("current_node"), "parent"):
        message = node.get("message")
        if not message:
            continue
        role = message["author"]["role"]
        kind = message["content"].get("content_type")
        pieces = message["content"].get("parts")
        metadata = message.get("metadata") or {}
        recipient = message.get("recipient") or "all"
        is_hidden = metadata.get("is_visually_hidden_from_conversation") or kind in _CHATGPT_HIDDEN
        is_thought = kind == "thoughts" or message.get("channel") in ("analysis", "commentary")
        if recipient.startswith(_CHATGPT_SHOWING_TOOLS):
            yield _UNREADABLE_ANSWER
        elif is_hidden or role == "system":
            continue
        elif role == "tool":
            if any(map(_is_made_picture, pieces or ())):
                yield _UNREADABLE_ANSWER
        elif is_thought or recipient != "all":
            yield _THOUGHT_OR_TOOL_CALL
        else:
            texts = [piece for piece in pieces or () if isinstance(piece, str)]
            ending = (metadata.get("finish_details") or {}).get("type")
            is_whole = message.get("status") in (None, "finished_successfully")
            is_dialogue = role in ("user", "assistant")
            yield _Part(
                role,
                _without_citations("".join(texts)),
                is_readable=is_dialogue and texts == pieces and not metadata.get("attachments"),
                is_stopped=not is_whole or ending not in (None, "stop"),
                is_rejected=(message.get("id") or node.get("id")) in rejected_ids,
                expects_more=message.get("end_turn") is False,
            )


def _is_made_picture(piece: Any) -> bool:
    """Returns whether a piece of a tool's result is a picture that ChatGPT has made."""
    metadata = isinstance(piece, dict) and piece.get("metadata")
    return bool(metadata and (metadata.get("dalle") or metadata.get("generation")))


def _without_citations(text: str) -> str:
    text = _ENTITY.sub(r"\1", text)
    text = _BRACKETED_CITATION.sub("", text)
    return _CITATION.sub("", text)


def _of_claude(chat: Any) -> Iterator[_Part]:
    """Yields a part for each message. Attached texts come before a message's own."""
    messages = chat["chat_messages"]
    if messages and messages[-1].get("parent_message_uuid"):
        by_uuid = {message["uuid"]: message for message in messages}
        messages = _branch(by_uuid, chat.get("current_leaf_message_uuid"), "parent_message_uuid")
    # Where messages name no parent, a retry follows the message that it replaces.
    for sender, (*_, message) in groupby(messages, lambda each: each["sender"]):
        # Beside blocks, `text` is a flat copy of them all, with the reasoning.
        blocks = message.get("content") or [{"type": "text", "text": message.get("text") or ""}]
        texts = [block["text"] for block in blocks if block["type"] == "text"]
        attached = [file.get("extracted_content") for file in message.get("attachments") or ()]
        lacks_files = not all(attached) or len(message.get("files") or ()) > len(attached)
        shows_more = any(block.get("name") in _CLAUDE_SHOWING_TOOLS for block in blocks)
        has_stand_in = sender == "assistant" and any(map(_STAND_IN.search, texts))
        is_whole = message.get("stop_reason") in (None, "end_turn", "stop_sequence")
        steps = [each for each in blocks if each["type"] in ("thinking", "tool_use", "tool_result")]
        yield _Part(
            sender,
            "\n\n".join(filter(None, attached + texts)),
            is_readable=not (lacks_files or shows_more or has_stand_in),
            is_stopped=not is_whole or bool(message.get("truncated")),
            is_rejected=_is_rated_down((message.get("chat_feedback") or {}).get("type")),
            expects_more=blocks[-1] in steps,
        )


def _of_open_webui(chat: Any) -> Iterator[_Part]:
    """Yields a part for each message. An answer's text is in `content`, or else in `output`."""
    history = chat.get("history") or {}
    nodes = history.get("messages")
    messages = (
        _branch(nodes, history.get("currentId"), "parentId") if nodes else chat.get("messages")
    )
    for message in messages or ():
        role = message["role"]
        output = message.get("output") or []
        items = [item for item in output if item["type"] == "message"]
        text = "".join(message.get("content") or "") or "\n\n".join(map(_output_text, items))
        texts = _FOLDED_BLOCK.split(text) if role == "assistant" else [text]
        is_whole = all(item.get("status") in (None, "completed") for item in items[-1:])
        yield _Part(
            role,
            "".join(texts),
            is_readable=not message.get("files"),
            is_stopped=not is_whole or message.get("done") is False or bool(message.get("error")),
            is_rejected=_is_rated_down((message.get("annotation") or message).get("rating")),
            expects_more=not texts[-1].strip() or output[-1:] != items[-1:],
        )


def _output_text(item: Any) -> str:
    return "".join(part["text"] for part in item["content"] if part["type"] == "output_text")


def _is_rated_down(rating: Any) -> bool:
    return bool(rating) and label_truth(rating) is False
