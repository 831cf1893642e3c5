"""Holds out together the rows that share a picture, a passage or a chat.

Each example carries *group keys*, which are digests of what it could share with others. A key that
very many rows have, such as that of an instruction, makes no group.
"""

import heapq
from collections.abc import Iterator
from hashlib import blake2b
from itertools import zip_longest
from typing import IO

from p2pdiloco.data.held_out import HELD_OUT_MAX
from p2pdiloco.data.records import Conversation
from p2pdiloco.data.spool import Spool

KEY_BYTES = 8

PASSAGE_CHARACTERS_MIN = 200
PASSAGES_MAX = 4
"""The few longest lines of a prompt count as passages, if each has about three sentences."""

GROUP_SHARE_MAX = 0.1
"""The largest share of the rows that one group may take from training."""

ROWS_FACTOR = 2
"""Groups may take this many times the rows that would be held out without them."""


def group_keys(chat: Conversation) -> bytes:
    """Returns the keys of a chat's subjects, its passages and its opening, one after the other."""
    roles = [message["role"] for message in chat.messages]
    texts = [str(message["content"]) for message in chat.messages]
    first_answer = roles.index("assistant") if "assistant" in roles else len(roles)
    prompt = "\n".join(texts[:first_answer])
    lines = heapq.nlargest(PASSAGES_MAX, prompt.split("\n"), key=len)
    shared = [*chat.subjects, *(line for line in lines if len(line) >= PASSAGE_CHARACTERS_MIN)]
    if roles.count("assistant") > 1:  # Other rows may be branches of this chat.
        shared.append(prompt + texts[first_answer])
    elif chat.rejected:  # Other pairs may compare further answers.
        shared.append(prompt)
    return b"".join(_digest(text.encode()) for text in dict.fromkeys(shared))


class Groups:
    """Remembers the group keys of rows in a temporary `file`."""

    def __init__(self, file: IO[bytes]) -> None:
        self._entries = Spool(file, ())

    def add(self, row: bytes, keys: bytes) -> None:
        if keys:
            self._entries.add(_digest(row) + keys)

    def completed(self, chosen: list[bytes], spool: Spool) -> list[bytes]:
        """Returns the `chosen` rows with their groups, as far as those can be spared.

        One row of each group comes first, so that any prefix is varied. Call this once.
        """
        self._entries.flush()
        size_max = min(HELD_OUT_MAX, int(GROUP_SHARE_MAX * spool.num_rows))
        groups = self._groups_of([_digest(row) for row in chosen], size_max)
        if all(len(group) == 1 for group in groups):
            return chosen
        taken: set[bytes] = set()
        spared = []
        for group in groups:
            if not taken or len(taken.union(group)) <= ROWS_FACTOR * len(chosen):
                taken.update(group)
                spared.append(group)
        rows = {_digest(row): row for row in spool if _digest(row) in taken}
        in_turn = (digest for turn in zip_longest(*spared) for digest in turn if digest)
        return [rows[digest] for digest in dict.fromkeys(in_turn)]

    def _groups_of(self, rows: list[bytes], size_max: int) -> list[list[bytes]]:
        """Returns each row with those that share a key with it. Rows are given by their digests."""
        keys_of: dict[bytes, list[bytes]] = {row: [] for row in rows}
        for row, keys in self._read():
            if row in keys_of:
                keys_of[row] = keys
        members: dict[bytes, list[bytes]] = {key: [] for keys in keys_of.values() for key in keys}
        for row, keys in self._read():
            for key in keys:
                if key in members and len(members[key]) <= size_max:
                    members[key].append(row)
        small = {key: group for key, group in members.items() if len(group) <= size_max}
        groups = []
        for row in rows:
            others = (other for key in keys_of[row] for other in small.get(key, ()))
            groups.append(list(dict.fromkeys([row, *others]))[: max(1, size_max)])
        return groups

    def _read(self) -> Iterator[tuple[bytes, list[bytes]]]:
        for entry in self._entries:
            row, *keys = (entry[at : at + KEY_BYTES] for at in range(0, len(entry), KEY_BYTES))
            yield row, keys


def _digest(content: bytes) -> bytes:
    return blake2b(content, digest_size=KEY_BYTES).digest()
