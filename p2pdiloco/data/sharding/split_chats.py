"""Keeps the pieces of split chats together while the held-out data is chosen.

In the spool from which rows are held out, a split chat is one row: its opening, which is the chat
cut to the sequence length. It is therefore counted, chosen and compared with its copies like any
other chat. Its pieces wait in a second spool, each behind the digest of that opening.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import chain, cycle, islice, zip_longest
from typing import IO, NamedTuple

from p2pdiloco.data.sharding.groups import Groups
from p2pdiloco.data.sharding.spool import Spool

_DIGEST_BYTES = 16


class Row(NamedTuple):
    """An example as a shard stores it, and its place in a split chat."""

    content: bytes
    is_piece: bool = False
    opening: bytes | None = None
    """The chat's opening in the form of a row, if this is its first piece."""
    group_keys: bytes = b""


class GroupedRows:
    """Writes `rows` to two temporary files, and reads them back by chat.

    `spool` has each whole row, and the opening of each split chat.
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
        pieces = (each[_DIGEST_BYTES:] for each in stored)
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
        left_out = {_digest(row) for row in openings if is_left_out(row)}
        for index in range(count):
            rows = [row for row in self.spool.sample(index, count) if not is_left_out(row)]
            whole = [row for row in rows if not self._places_of(row)]
            pieces = [
                stored[_DIGEST_BYTES:]
                for stored in self._pieces.sample(index, count)
                if stored[:_DIGEST_BYTES] not in left_out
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
                digest = _digest(row.opening)
                self._places[digest].append(range(num_pieces, num_pieces))
                yield row.opening
            self._pieces.add(digest + row.content)
            num_pieces += 1
            places = self._places[digest]
            places[-1] = range(places[-1].start, num_pieces)

    def _places_of(self, row: bytes) -> list[range]:
        return self._places.get(_digest(row), []) if self._places else []


def _digest(opening: bytes) -> bytes:
    return blake2b(opening, digest_size=_DIGEST_BYTES).digest()
