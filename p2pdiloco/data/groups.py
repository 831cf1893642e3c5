"""Holds out together the rows that share a picture, a passage or a chat.

Each example carries *group keys*, which are digests of what it could share with others. A key that
very many rows have, such as that of an instruction, makes no group. Its first byte says whether the
row names that subject, or whether it is guessed from the text.
"""

import heapq
from collections import Counter
from collections.abc import Iterator
from hashlib import blake2b
from itertools import zip_longest
from typing import IO

from p2pdiloco.data.held_out import HELD_OUT_MAX, REPEATS_MAX
from p2pdiloco.data.records import Conversation
from p2pdiloco.data.spool import Spool

KEY_BYTES = 8

PASSAGE_CHARACTERS_MIN = 200
PASSAGES_MAX = 4
"""The few longest lines and paragraphs of a prompt count as passages, if each has about three
sentences. They are compared by either end, since the question may be at the other."""

GUESSED_ROWS_MAX = 32
"""A text that more rows share is likely a persona, an instruction or a greeting. To hold out all of
those rows would keep the model from learning it."""

GROUP_SHARE_MAX = 0.1
"""The largest share of the rows that one group may take from training."""

ROWS_FACTOR = 2
"""Groups may take this many times the rows that would be held out without them."""

_NAMED = b"n"
_GUESSED = b"g"


def group_keys(chat: Conversation) -> bytes:
    """Returns the keys of a chat's subjects, its passages and its opening, one after the other."""
    roles = [message["role"] for message in chat.messages]
    texts = [str(message["content"]) for message in chat.messages]
    first_answer = roles.index("assistant") if "assistant" in roles else len(roles)
    prompt = "\n".join(texts[:first_answer])
    # Other rows may be beginnings or branches of this chat.
    guessed = ["\n".join([*chat.subjects, *texts[: first_answer + 1]]), *_passage_ends(prompt)]
    if chat.rejected:  # Other pairs may compare further answers.
        guessed.append(prompt)
    keys = [_key(_NAMED, text) for text in chat.subjects]
    keys += [_key(_GUESSED, text) for text in guessed]
    return b"".join(dict.fromkeys(keys))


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
        occurrences = Counter(row for row in spool if _digest(row) in taken)
        rows = {_digest(row): row for row in occurrences}
        # A frequent row, such as a greeting, belongs to many groups and is meant to be learnt.
        occurrences_max = REPEATS_MAX * max(occurrences[row] for row in chosen)
        in_turn = (rows[digest] for turn in zip_longest(*spared) for digest in turn if digest)
        return [row for row in dict.fromkeys(in_turn) if occurrences[row] <= occurrences_max]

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
        limits = {_NAMED: size_max, _GUESSED: min(size_max, GUESSED_ROWS_MAX)}
        small = {key: group for key, group in members.items() if len(group) <= limits[key[:1]]}
        groups = []
        for row in rows:
            others = (other for key in keys_of[row] for other in small.get(key, ()))
            groups.append(list(dict.fromkeys([row, *others]))[: max(1, size_max)])
        return groups

    def _read(self) -> Iterator[tuple[bytes, list[bytes]]]:
        for entry in self._entries:
            row, *keys = (entry[at : at + KEY_BYTES] for at in range(0, len(entry), KEY_BYTES))
            yield row, keys


def _passage_ends(prompt: str) -> Iterator[str]:
    parts = dict.fromkeys(prompt.split("\n") + prompt.split("\n\n"))
    passages = [part for part in parts if len(part) >= PASSAGE_CHARACTERS_MIN]
    for passage in heapq.nlargest(PASSAGES_MAX, passages, key=len):
        yield passage[:PASSAGE_CHARACTERS_MIN]
        yield passage[-PASSAGE_CHARACTERS_MIN:]


def _key(kind: bytes, text: str) -> bytes:
    return kind + _digest(text.encode())[len(kind) :]


def _digest(content: bytes) -> bytes:
    return blake2b(content, digest_size=KEY_BYTES).digest()
