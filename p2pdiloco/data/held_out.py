"""Chooses the rows to hold out, so that they are unseen and training loses little."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable

from p2pdiloco.data.spool import Spool
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import listed

HELD_OUT_SHARE = 0.02
HELD_OUT_MAX = 256
"""Every node downloads the held-out examples and evaluates on them."""

DISTINCT_MIN = 200
"""Of fewer different rows each is meant to be learnt, and three would measure next to nothing."""

WINDOWS_MIN, TEXT_TOKENS_MIN = 10, 50_000
"""Text of this size can spare a window, although it has few because they are long."""

REPEATS_MAX = 3
"""A row that is repeated more than so many times as often as others is meant to be learnt."""

ALL_TRAINED_FILE = "all-trained.txt"
"""Lies beside shards of which nothing is held out. As a file, it means nothing to older nodes."""

ALL_TRAINED = (
    "the data is too small or repetitive to spare examples, so all of it is trained on; the loss "
    "is measured on training examples, and says nothing about others"
)

_RUN_BYTES, _STRIDE = 48, 16
"""An overlap of their sum is always found."""


class Copies:
    """Finds the rows that repeat some of `rows`: equal ones, chats of which one continues the
    other, and windows that overlap because their text occurs twice."""

    def __init__(self, rows: Iterable[bytes], tokens_of: Callable[[bytes], bytes]) -> None:
        self._tokens_of = tokens_of
        self._runs = defaultdict[bytes, list[tuple[bytes, bytes, int]]](list)
        for row in rows:
            tokens = tokens_of(row)
            for start in range(0, max(0, len(tokens) - _RUN_BYTES) + 1, _STRIDE):
                self._runs[tokens[start : start + _RUN_BYTES]].append((row, tokens, start))

    def repeated_by(self, row: bytes) -> set[bytes]:
        """Looks up both ends of `row`, since an overlap includes one of them."""
        tokens, found = self._tokens_of(row), set[bytes]()
        starts = range(max(0, len(tokens) - _RUN_BYTES) + 1)
        for start in {*starts[:_STRIDE], *starts[-_STRIDE:]}:
            run = tokens[start : start + _RUN_BYTES]
            for ours, our_tokens, our_start in self._runs.get(run, ()):
                before = min(start, our_start)
                one, other = tokens[start - before :], our_tokens[our_start - before :]
                if one.startswith(other) or other.startswith(one):
                    found.add(ours)
        return found


def hold_out(
    spool: Spool, tokens_of: Callable[[bytes], bytes], text_width: int | None
) -> list[bytes]:
    """Returns the rows to hold out, or none if the data cannot spare any. Together with their
    copies, they are at most twice the held-out share, or one. `text_width` is the bytes per token
    of rows that are windows of text."""
    rows = distinct(spool, DISTINCT_MIN)
    is_much_text = text_width and sum(map(len, rows)) >= text_width * TEXT_TOKENS_MIN
    if len(rows) < (WINDOWS_MIN if is_much_text else DISTINCT_MIN):
        return []
    count = min(HELD_OUT_MAX, max(1, round(spool.num_rows * HELD_OUT_SHARE)))
    candidates = list(dict.fromkeys(spread(spool, count)))
    copies = Copies(candidates, tokens_of)
    cost = Counter(each for row in spool for each in copies.repeated_by(row))
    chosen, num_left = set[bytes](), max(1, 2 * HELD_OUT_SHARE * spool.num_rows)
    for row in sorted(candidates, key=cost.__getitem__):
        if cost[row] <= min(num_left, REPEATS_MAX * min(cost.values())):
            chosen.add(row)
            num_left -= cost[row]
    return [row for row in candidates if row in chosen]


def is_all_trained(spec: RunSpec) -> bool:
    """Whether the run's held-out shard has training examples."""
    return bool(listed(spec, f"data/{ALL_TRAINED_FILE}"))


def scored_on(spec: RunSpec) -> str:
    """Returns the word that goes before the run's "loss"."""
    return "training-set" if is_all_trained(spec) else "held-out"


def distinct(rows: Iterable[bytes], count: int) -> list[bytes]:
    """Returns the first different rows, at most `count`."""
    found = dict[bytes, None]()
    for row in rows:
        found[row] = None
        if len(found) == count:
            break
    return list(found)


def spread(spool: Spool, count: int) -> list[bytes]:
    """Returns evenly spaced rows, in an order of which every prefix is spread too."""
    strata = sorted(range(count), key=lambda i: f"{i:016b}"[::-1])
    return spool.rows_at([(2 * i + 1) * spool.num_rows // (2 * count) for i in strata])
