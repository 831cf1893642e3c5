"""Chooses the rows to hold out for evaluation.

Training must not see a held-out row, not even as a copy, and should lose little data. `hold_out`
therefore takes evenly spaced candidates, counts the copies of each in one pass over all rows, and
keeps those with the fewest.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable

from p2pdiloco.data.sharding.spool import Spool
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed

HELD_OUT_SHARE = 0.02
HELD_OUT_MAX = 256
"""The most held-out rows, where a split chat is one. Every node downloads and evaluates them."""

OWN_ROWS_WANTED = 50
SHARE_MAX = 0.1
"""A member's own data holds out this many rows, if they are at most this share of it. They are all
that the member can judge the model by, and give an accuracy a standard error of up to 7 points."""

HELD_OUT_EXAMPLES_MAX = 16 * HELD_OUT_MAX
"""The most held-out examples, which matters only if chats are split into very many pieces."""

DISTINCT_MIN = 200
"""The fewest distinct rows from which any are held out. In smaller data every row is meant to be
learnt, and an evaluation on three rows would say next to nothing."""

WINDOWS_MIN = 10
TEXT_TOKENS_MIN = 50_000
"""Text with at least this many windows and tokens can spare a window, even if its windows are so
long that there are fewer than `DISTINCT_MIN`."""

REPEATS_MAX = 3
"""A candidate is not held out if it occurs more than this many times as often as the rarest one.
Such a row is meant to be learnt."""

ALL_TRAINED_FILE = "all-trained.txt"
"""The file beside the shards which says that nothing is held out. It is a file because a member's
own data has no manifest that could say so."""

ALL_TRAINED = (
    "the data is too small or repetitive to spare examples, so all of it is trained on; the loss "
    "is measured on training examples, and says nothing about others"
)

_KEY_BYTES = 48
_STRIDE = 16
"""`Copies` indexes a key of `_KEY_BYTES` at every `_STRIDE` bytes of a row, so it finds every
overlap that is as long as their sum."""


class Copies:
    """An index of `rows` that finds which of them another row repeats.

    Two rows are copies if they are equal, if one chat continues the other, or if two windows
    overlap because their text occurs twice.
    """

    def __init__(self, rows: Iterable[bytes], tokens_of: Callable[[bytes], bytes]) -> None:
        self._tokens_of = tokens_of
        self._index = defaultdict[bytes, list[tuple[bytes, bytes, int]]](list)
        """For each key: the rows that contain it, each with its tokens and the key's position."""
        tokens_by_row = {row: tokens_of(row) for row in rows}
        for row, tokens in tokens_by_row.items():
            last_start = max(0, len(tokens) - _KEY_BYTES)
            for start in range(0, last_start + 1, _STRIDE):
                key = tokens[start : start + _KEY_BYTES]
                self._index[key].append((row, tokens, start))
        self._sorted_tokens = tuple(sorted(tokens_by_row.values()))
        self._opening_keys = {
            key for key, places in self._index.items() if not any(start for *_, start in places)
        }
        """The keys that only begin rows. A chat template gives all rows the same one."""

    def repeated_by(self, row: bytes) -> set[bytes]:
        """Returns the indexed rows that `row` repeats.

        Only the two ends of `row` are looked up, since every overlap includes one of them.
        """
        tokens = self._tokens_of(row)
        found: set[bytes] = set()
        last_start = max(0, len(tokens) - _KEY_BYTES)
        starts = range(last_start + 1)
        index = self._index
        # Keys are indexed at every `_STRIDE` bytes, so that many starts are tried at either end.
        ends = (*starts[:_STRIDE], *starts[_STRIDE:][-_STRIDE:])
        for start in [start for start in ends if tokens[start : start + _KEY_BYTES] in index]:
            key = tokens[start : start + _KEY_BYTES]
            if key in self._opening_keys and not self._begins_like_a_row(tokens[start:]):
                continue
            for indexed_row, indexed_tokens, indexed_start in index[key]:
                # Align the two rows at the key, and compare all that overlaps.
                before = min(start, indexed_start)
                one = tokens[start - before :]
                other = indexed_tokens[indexed_start - before :]
                if one.startswith(other) or other.startswith(one):
                    found.add(indexed_row)
        return found

    def _begins_like_a_row(self, tokens: bytes) -> bool:
        """Returns whether the tokens continue or begin an indexed row, without a loop over them."""
        index = bisect_left(self._sorted_tokens, tokens)
        following = self._sorted_tokens[index] if index < len(self._sorted_tokens) else b""
        return following.startswith(tokens) or tokens.startswith(self._sorted_tokens)


def hold_out(
    spool: Spool,
    tokens_of: Callable[[bytes], bytes],
    text_width: int | None,
    num_examples_of: Callable[[bytes], int] = lambda _row: 1,
    num_wanted: int = 0,
) -> list[bytes]:
    """Returns the rows to hold out, or none if the data cannot spare any.

    Their share is `HELD_OUT_SHARE`, or up to `SHARE_MAX` if `num_wanted` rows need that. Together
    with their copies, they are at most twice that share of the examples, or a single one.

    `text_width` is the number of bytes per token if the rows are windows of text, else None.
    `num_examples_of` counts the pieces of a row that stands for a split chat.
    """
    rows = distinct(spool, DISTINCT_MIN)
    is_much_text = text_width and sum(map(len, rows)) >= text_width * TEXT_TOKENS_MIN
    rows_min = WINDOWS_MIN if is_much_text else DISTINCT_MIN
    if len(rows) < rows_min:
        return []
    share = max(HELD_OUT_SHARE, min(SHARE_MAX, num_wanted / spool.num_rows))
    count = min(HELD_OUT_MAX, max(1, round(spool.num_rows * share)))
    candidates = list(dict.fromkeys(spread(spool, count)))
    copies = Copies(candidates, tokens_of)
    occurrences = Counter[bytes]()
    examples_taken = Counter[bytes]()  # what training would lose with a candidate and its copies
    num_examples = 0
    for row in spool:
        size = num_examples_of(row)
        num_examples += size
        for candidate in copies.repeated_by(row):
            occurrences[candidate] += 1
            examples_taken[candidate] += size
    occurrences_max = REPEATS_MAX * min(occurrences.values())
    chosen: set[bytes] = set()
    num_left = max(1, 2 * share * num_examples)
    room = HELD_OUT_EXAMPLES_MAX
    for row in sorted(candidates, key=occurrences.__getitem__):
        is_spare = occurrences[row] <= occurrences_max and examples_taken[row] <= num_left
        if is_spare and num_examples_of(row) <= room:
            room -= num_examples_of(row)
            chosen.add(row)
            num_left -= examples_taken[row]
    return [row for row in candidates if row in chosen]


def is_all_trained(spec: RunSpec) -> bool:
    """Returns whether nothing was held out, so that the held-out shard has training examples."""
    return bool(listed(spec, f"data/{ALL_TRAINED_FILE}"))


def scored_on(spec: RunSpec, files: RunFiles | None = None) -> str:
    """Returns "held-out" or "training-set", whichever describes the loss that the run reports.

    Only a member's `files` tell that of its own data.
    """
    has_mark = files is not None and (files.data / ALL_TRAINED_FILE).exists()
    return "training-set" if has_mark or is_all_trained(spec) else "held-out"


def distinct(rows: Iterable[bytes], count: int) -> list[bytes]:
    """Returns the first `count` distinct rows, or all of them if there are fewer."""
    found = dict[bytes, None]()
    for row in rows:
        found[row] = None
        if len(found) == count:
            break
    return list(found)


def spread(spool: Spool, count: int) -> list[bytes]:
    """Returns `count` evenly spaced rows, ordered so that every prefix is evenly spread too."""
    # Sorting by the reversed bits gives an order such as 0, 4, 2, 6, 1, 5, 3, 7.
    strata = sorted(range(count), key=lambda stratum: f"{stratum:016b}"[::-1])
    middles = [(2 * stratum + 1) * spool.num_rows // (2 * count) for stratum in strata]
    return spool.rows_at(middles)
