"""Recognizes the files that chat apps export.

`chat/exports.py` reads those of assistants such as ChatGPT, which have clear roles. Exports
of messengers and some others are only recognized, so that the user can be told to convert them.
"""

import re
from collections.abc import Callable, Collection
from pathlib import PurePath
from typing import Any

from p2pdiloco.data.cells import parse_json
from p2pdiloco.data.limits import CHUNK_BYTES, ROW_CHARACTERS_MAX, RowError
from p2pdiloco.data.marks import label_truth
from p2pdiloco.data.records import Omission
from p2pdiloco.errors import UserError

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
"""For each program, a pattern that matches near the start of its exports."""

_CHAT_MINER = ("Telegram", "WhatsApp", "Messenger or Instagram")
_SIGNATURE_CHARACTERS = 1 << 14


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
        rejected = [each for each in ratings if is_rated_down(each.get("rating"))]
        return frozenset(each.get("message_id") or each["id"] for each in rejected)
    except (RowError, KeyError, TypeError, AttributeError) as error:
        raise UserError(
            f"{place}: the ratings in {RATINGS_FILE} beside it cannot be read; export the chats "
            "again, or remove that file to learn answers whatever their rating"
        ) from error


def is_rated_down(rating: Any) -> bool:
    return bool(rating) and label_truth(rating) is False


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
