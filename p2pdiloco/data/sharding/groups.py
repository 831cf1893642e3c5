"""Holds out together the rows that share a picture, a passage or a chat.

Each example carries digests of what it could share with others. Rows that are connected by such
keys form a group. A key's first byte says whether the row names that subject, or whether it is
guessed from the text and so could be an instruction.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import zip_longest
from typing import IO, NamedTuple

from p2pdiloco.data.records import Conversation
from p2pdiloco.data.sharding.held_out import HELD_OUT_MAX, REPEATS_MAX
from p2pdiloco.data.sharding.spool import Spool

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

INSTRUCTION_SHARE = 0.9
"""What more than this share of the rows have in common is part of the task, and makes no group."""

ROWS_FACTOR = 2
"""Groups may take this many times the rows that would be held out without them."""

LINKS_MAX = 16
"""The longest chain of shared keys that is followed. Each link takes a pass over all keys."""

_NAMED = b"n"
_IN_QUESTION = b"q"
_GUESSED = b"g"


class HeldOutRows(NamedTuple):
    rows: list[bytes]
    num_overlapping: int = 0
    """How many of them share a picture, a passage or a chat with training rows."""


def group_keys(chat: Conversation) -> bytes:
    """Returns the keys of a chat's subjects, its passages and its opening, one after the other."""
    roles = [message["role"] for message in chat.messages]
    texts = [str(message["content"]) for message in chat.messages]
    first_answer = roles.index("assistant") if "assistant" in roles else len(roles)
    prompt = "\n".join(texts[:first_answer])
    # Other rows may be beginnings or branches of this chat.
    guessed = ["\n".join([*chat.subjects, *texts[: first_answer + 1]])]
    if chat.rejected:  # Other pairs may compare further answers.
        guessed.append(prompt)
    keys = [_key(_NAMED, text) for text in chat.subjects]
    keys += [_key(_GUESSED, text) for text in guessed]
    system = texts[0] if roles[0] == "system" else ""
    for end in _passage_ends(prompt):
        is_persona = end in system or (system and end.startswith(system))
        keys.append(_key(_GUESSED if is_persona else _IN_QUESTION, end))
    return b"".join(dict.fromkeys(keys))


class Groups:
    """Remembers the group keys of rows in a temporary `file`."""

    def __init__(self, file: IO[bytes]) -> None:
        self._entries = Spool(file, ())

    def add(self, row: bytes, keys: bytes) -> None:
        if keys:
            self._entries.add(_digest(row) + keys)

    def completed(self, chosen: list[bytes], spool: Spool) -> HeldOutRows:
        """Returns the `chosen` rows with their groups, as far as those can be spared.

        A row whose group is too large stays in training, unless that holds for most of the rows.
        Call this once.
        """
        self._entries.flush()
        search = _GroupSearch(self._entries, spool.num_rows)
        groups = search.groups_of([_digest(row) for row in chosen])
        whole = [group for group in groups if group.is_whole]
        if 2 * len(whole) >= len(groups):
            groups = whole
        rows = self._spared([group.rows for group in groups], chosen, spool)
        overlapping = {row for group in groups if group.overlaps for row in group.rows}
        return HeldOutRows(rows, sum(_digest(row) in overlapping for row in rows[:HELD_OUT_MAX]))

    @staticmethod
    def _spared(groups: list[list[bytes]], chosen: list[bytes], spool: Spool) -> list[bytes]:
        """Returns the rows of the groups that fit, in turn, so that any prefix is varied."""
        if groups == [[_digest(row)] for row in chosen]:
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


@dataclass(slots=True)
class _Group:
    entries: list[bytes]
    """For each row, its digest and then its keys. The chosen row comes first."""
    followed_keys: set[bytes] = field(default_factory=set)
    is_too_large: bool = False
    has_common_passage: bool = False

    @property
    def open_keys(self) -> set[bytes]:
        if self.is_too_large:
            return set()
        return {key for entry in self.entries for key in _keys_of(entry)} - self.followed_keys

    @property
    def is_whole(self) -> bool:
        return not (self.is_too_large or self.open_keys)

    @property
    def overlaps(self) -> bool:
        return self.has_common_passage or not self.is_whole

    @property
    def rows(self) -> list[bytes]:
        """The digests of the rows to hold out. A part of a group is no better than one row."""
        entries = self.entries if self.is_whole else self.entries[:1]
        return list(dict.fromkeys(entry[:KEY_BYTES] for entry in entries))


class _GroupSearch:
    """Searches breadth first from a few rows, so that only their groups are in memory."""

    def __init__(self, entries: Spool, num_rows: int) -> None:
        self._entries = entries
        self._num_rows = num_rows
        self._size_max = max(1, min(HELD_OUT_MAX, int(GROUP_SHARE_MAX * num_rows)))
        self._counts = Counter[bytes]()
        self._members = defaultdict[bytes, list[bytes]](list)

    def groups_of(self, digests: list[bytes]) -> list[_Group]:
        starts = {digest: digest for digest in digests}
        for entry in self._entries:
            if entry[:KEY_BYTES] in starts:
                starts[entry[:KEY_BYTES]] = entry
        groups = [_Group([entry]) for entry in starts.values()]
        for _ in range(LINKS_MAX):
            keys = {key for group in groups for key in group.open_keys}
            if not keys:
                break
            self._look_up(keys)
            for group in groups:
                for key in sorted(group.open_keys):
                    self._follow(key, group)
        return groups

    def _look_up(self, keys: set[bytes]) -> None:
        self._counts.clear()
        self._members.clear()
        for entry in self._entries:
            for key in keys.intersection(_keys_of(entry)):
                self._counts[key] += 1
                if self._counts[key] <= self._size_max:
                    self._members[key].append(entry)

    def _follow(self, key: bytes, group: _Group) -> None:
        group.followed_keys.add(key)
        count = self._counts[key]
        is_instruction = count > INSTRUCTION_SHARE * self._num_rows
        if is_instruction or group.is_too_large:
            return
        if key.startswith(_NAMED) or count <= min(self._size_max, GUESSED_ROWS_MAX):
            group.entries = list(dict.fromkeys(group.entries + self._members[key]))
            group.is_too_large = max(count, len(group.entries)) > self._size_max
        elif key.startswith(_IN_QUESTION):
            group.has_common_passage = True


def _keys_of(entry: bytes) -> list[bytes]:
    return [entry[at : at + KEY_BYTES] for at in range(KEY_BYTES, len(entry), KEY_BYTES)]


def _passage_ends(prompt: str) -> Iterator[str]:
    if len(prompt) < PASSAGE_CHARACTERS_MIN:
        return
    parts = dict.fromkeys(prompt.split("\n") + prompt.split("\n\n"))
    passages = [part for part in parts if len(part) >= PASSAGE_CHARACTERS_MIN]
    for passage in heapq.nlargest(PASSAGES_MAX, passages, key=len):
        yield passage[:PASSAGE_CHARACTERS_MIN]
        yield passage[-PASSAGE_CHARACTERS_MIN:]


def _key(kind: bytes, text: str) -> bytes:
    return kind + _digest(text.encode())[len(kind) :]


def _digest(content: bytes) -> bytes:
    return blake2b(content, digest_size=KEY_BYTES).digest()
