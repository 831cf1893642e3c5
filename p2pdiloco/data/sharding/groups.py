"""Keeps related rows on one side of the held-out split, so that evaluation sees nothing learnt.

Rows are related in two ways:

- They are the pieces of one chat that was split for its length. `GroupedRows` lets them count as
  one row.
- They share a picture, a passage or the start of a chat. `group_keys` gives each example a digest,
  or *key*, of everything that it could share. Rows that are connected by keys form a *group*.
  `Groups` extends the rows that were chosen for holding out by their groups.

A key's first byte says where it comes from, because a shared text may be a mere instruction. Rows
wait in a `Spool`, which is a temporary file, so they need not fit in memory.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import chain, cycle, islice, zip_longest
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
"""The key of a subject that the row names, such as a picture or an id."""
_IN_QUESTION = b"q"
"""The key of a long text in a question. If many rows share it, they are reported as overlapping."""
_GUESSED = b"g"
"""The key of a chat's start or of its system message. If many rows share it, it is ignored."""
_OPENING_DIGEST_BYTES = 16


class HeldOutRows(NamedTuple):
    rows: list[bytes]
    num_overlapping: int = 0
    """How many of them share a picture, a passage or a chat with training rows."""


class Row(NamedTuple):
    """An example as a shard stores it, and its place in a split chat."""

    content: bytes
    is_piece: bool = False
    opening: bytes | None = None
    """The chat's opening in the form of a row, if this is its first piece."""
    group_keys: bytes = b""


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
        """Returns the `chosen` rows with their groups, as far as training can spare those.

        A chosen row whose group is too large goes back to training. If that holds for most of them,
        they are held out without their groups instead. Call this once, after all calls of `add`.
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
        """Returns the rows of as many groups as `ROWS_FACTOR` allows. `groups` holds digests.

        The first row of each group comes first, then each second row, so that any prefix is varied.
        """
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


class GroupedRows:
    """Writes `rows` to two temporary files, and reads them back by chat.

    In `spool`, from which rows are held out, a split chat is one row: its opening, which is the
    chat cut to the sequence length. It is therefore counted, chosen and compared with its copies
    like any other chat. Its pieces wait in a second spool, each behind the digest of that opening.
    """

    def __init__(
        self, file: IO[bytes], pieces_file: IO[bytes], groups: Groups, rows: Iterable[Row]
    ) -> None:
        self.groups = groups
        self._pieces = Spool(pieces_file, ())
        self._places = defaultdict[bytes, list[range]](list)
        """For the digest of each opening: where each chat with that opening is in `_pieces`."""
        self.num_examples = 0
        self.num_bytes = 0
        self.spool = Spool(file, self._without_pieces(rows))
        self._pieces.flush()

    def num_examples_of(self, row: bytes) -> int:
        """Returns how many examples a row of `spool` stands for."""
        places = self._places_of(row)
        return len(places[0]) if places else 1

    def examples_of(self, rows: list[bytes]) -> list[bytes]:
        """Returns the examples of these rows of `spool`, ordered so that any prefix is a sample.

        There is one example of each chat, then a second one of each, and so on. The chats begin at
        different pieces, so that a prefix does not consist of beginnings.
        """
        # A row that is given twice stands for two chats with the same opening.
        chats = {row: cycle(self._places_of(row)) for row in rows}
        places = [next(chats[row], range(0)) for row in rows]
        stored = self._pieces.rows_at(list(chain.from_iterable(places)))
        pieces = (each[_OPENING_DIGEST_BYTES:] for each in stored)
        groups = []
        for number, (row, place) in enumerate(zip(rows, places, strict=True)):
            group = list(islice(pieces, len(place))) or [row]
            first = number % len(group)
            groups.append(group[first:] + group[:first])
        return [example for turn in zip_longest(*groups) for example in turn if example]

    def samples(
        self, count: int, is_left_out: Callable[[bytes], object]
    ) -> Iterator[tuple[list[bytes], int]]:
        """Divides the examples into `count` samples, without the rows that are left out.

        Each sample comes with its share of the number of remaining rows of `spool`.
        """
        openings = filter(self._places_of, self.spool) if self._places else ()
        left_out = {_opening_digest(row) for row in openings if is_left_out(row)}
        for index in range(count):
            rows = [row for row in self.spool.sample(index, count) if not is_left_out(row)]
            whole = [row for row in rows if not self._places_of(row)]
            pieces = [
                stored[_OPENING_DIGEST_BYTES:]
                for stored in self._pieces.sample(index, count)
                if stored[:_OPENING_DIGEST_BYTES] not in left_out
            ]
            yield whole + pieces, len(rows)

    def _without_pieces(self, rows: Iterable[Row]) -> Iterator[bytes]:
        """Yields the rows of `spool`, and stores the pieces."""
        digest = b""
        num_pieces = 0
        for row in rows:
            self.num_examples += 1
            self.num_bytes += len(row.content)
            self.groups.add(row.opening or row.content, row.group_keys)
            if not row.is_piece:
                yield row.content
                continue
            if row.opening:
                digest = _opening_digest(row.opening)
                self._places[digest].append(range(num_pieces, num_pieces))
                yield row.opening
            self._pieces.add(digest + row.content)
            num_pieces += 1
            places = self._places[digest]
            places[-1] = range(places[-1].start, num_pieces)

    def _places_of(self, row: bytes) -> list[range]:
        return self._places.get(_opening_digest(row), []) if self._places else []


@dataclass(slots=True)
class _Group:
    """A chosen row, and the rows that the search has reached from it so far."""

    entries: list[bytes]
    """For each row, its digest and then its keys. The chosen row comes first."""
    followed_keys: set[bytes] = field(default_factory=set)
    is_too_large: bool = False
    has_common_passage: bool = False

    @property
    def open_keys(self) -> set[bytes]:
        """The keys that the search has yet to follow."""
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
        """Adds the rows with this key to the group, unless the key is too common to link rows."""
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


def _opening_digest(opening: bytes) -> bytes:
    return blake2b(opening, digest_size=_OPENING_DIGEST_BYTES).digest()
