"""The KV cache, in which running sequences and reusable prefixes share one memory budget.

Each running sequence has a row of the cache, with a slot for each token's keys and values. A
sequence is admitted only if all rows fit at the greatest reserved length. No sequence is therefore
preempted within its reservation, as long as the device really has that memory. Prefixes use the
remaining memory, with LRU eviction. While the rows take more than half of the memory, finished
sequences also stay in their rows (parked.py).
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from transformers import PreTrainedModel

from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.rollout.parked import ParkedRows
from p2pdiloco.rollout.prefixes import BLOCK_TOKENS, PrefixTree
from p2pdiloco.rollout.rows import LENGTH_STEP, Rows


class Cache:
    """The rows of the running sequences, and the cached prefixes.

    Row i belongs to the i-th running sequence. `release` moves the last row into the gap.
    """

    def __init__(self, model: PreTrainedModel, num_bytes: int, *, reuse: bool = True) -> None:
        """Creates an empty cache that keeps at most `num_bytes` allocated.

        Resizing the rows briefly needs a second copy of one layer. Without `reuse`, no prefix is
        kept.
        """
        self.rows = Rows(model)
        self.prefixes = PrefixTree()
        self._parked = ParkedRows(self.rows)
        self.num_slots_max = num_bytes // self.rows.slot_bytes
        self.num_slots_allowed = self.num_slots_max
        """The current limit, which is lowered while memory is short. A sequence that runs alone may
        exceed it."""
        self._lengths_max: list[int] = []
        self.reuses = reuse

    @property
    def num_slots(self) -> int:
        """Slots allocated now, in rows and prefixes."""
        return self.rows.num_slots + self.prefixes.num_slots

    @property
    def length_max(self) -> int:
        """The longest sequence that fits when it is alone."""
        return self.num_slots_max // LENGTH_STEP * LENGTH_STEP

    def could_admit(self, length_max: int) -> bool:
        """Returns whether a sequence this long fits when it is alone."""
        return length_max <= self.length_max

    def num_rows_of(self, length_max: int) -> int:
        """Returns how many sequences of this length may run at once."""
        num_fitting = self.num_slots_allowed // _rounded(length_max)
        return num_fitting or int(self.could_admit(length_max))

    def admit(self, tokens: Sequence[int], length_max: int, twin: int | None = None) -> int | None:
        """Allocates a row. Returns how many of `tokens` were cached, or None if memory is short.

        The last token never counts as cached, because the model must process it to predict the next
        one. `twin` is a row that already holds all tokens but the last.
        """
        num_rows = len(self._lengths_max) + 1
        length = _rounded(max([*self._lengths_max, length_max]))
        if num_rows > self.num_rows_of(length):
            return None
        blocks = self.prefixes.match(tokens[:-1])
        # This comes first, because making room may drop parked rows.
        num_parked = self._parked.claim(num_rows - 1, tokens[:-1])
        self._make_room(num_rows, length)
        self._lengths_max.append(length_max)
        if twin is not None:
            self.rows.move(twin, num_rows - 1, len(tokens) - 1)
            return len(tokens) - 1
        num_stored = len(blocks) * BLOCK_TOKENS
        if num_stored > num_parked:
            self.rows.load(num_rows - 1, *blocks)
        return max(num_stored, num_parked)

    def extend(self, row: int, length_max: int) -> bool:
        """Lengthens a row's reservation. Returns False if there is not enough memory."""
        num_rows = len(self._lengths_max)
        length = _rounded(max([*self._lengths_max, length_max]))
        if num_rows > self.num_rows_of(length):
            return False
        self._make_room(num_rows, length)
        self._lengths_max[row] = length_max
        return True

    def keep(self, row: int, tokens: Sequence[int]) -> None:
        """Copies the keys and values of `tokens`, which the row holds, into the prefix cache."""
        if not self.reuses:
            return
        tokens = tokens[: max(0, self.num_slots_allowed - self.rows.num_slots)]
        # `match` marks the stored blocks as used, so that they are not evicted and stored again.
        missing = len(tokens) - len(self.prefixes.match(tokens)) * BLOCK_TOKENS
        self.prefixes.evict(self.num_slots + missing - self.num_slots_allowed)
        with self._if_there_is_room():
            self.prefixes.insert(tokens, lambda start, end: self.rows.stored(row, start, end))

    def release(self, row: int, num_held_by_last: int, tokens: Sequence[int] = ()) -> None:
        """Frees a row, and moves the last row into its place.

        `num_held_by_last` is the number of slots that the last row has in use. `tokens` are those
        of the freed row that a later request may reuse.
        """
        last = len(self._lengths_max) - 1
        is_parked = self._park(row, last, num_held_by_last, tokens)
        if row != last and not is_parked:
            self.rows.move(last, row, num_held_by_last)
        self._lengths_max[row] = self._lengths_max[last]
        self._lengths_max.pop()
        is_mostly_idle = len(self._lengths_max) * 4 <= self.rows.num_rows
        if is_mostly_idle and not self._parked.num_rows_needed:
            with self._if_there_is_room():
                self._shrink()

    def forget(self) -> None:
        """Drops the keys and values of all finished sequences, and the rows if none is running."""
        self.prefixes.clear()
        self._parked.clear()
        if not self._lengths_max:
            self.rows.resize(0, 0)

    def clear(self) -> None:
        """Frees all rows and prefixes."""
        self._lengths_max.clear()
        self.forget()

    def _park(self, row: int, last: int, num_held_by_last: int, tokens: Sequence[int]) -> bool:
        """Exchanges a finished row with the last one, if the prefixes have no room for all rows.

        Returns whether it did.
        """
        is_tight = 2 * self.rows.num_slots > self.num_slots_allowed
        if not (is_tight and tokens and self.reuses):
            return False
        with self._if_there_is_room():
            if row != last:
                self.rows.swap(row, last, max(len(tokens), num_held_by_last))
            self._parked.add(last, tokens)
            return True
        return False

    @contextmanager
    def _if_there_is_room(self) -> Iterator[None]:
        """Abandons the `with` block and drops all prefixes if memory runs out.

        No running sequence depends on either.
        """
        try:
            yield
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            self.prefixes.clear()

    def _make_room(self, num_rows: int, length: int) -> None:
        """Grows the rows if needed. Their number doubles where that fits, to make copies rare."""
        if num_rows > self.rows.num_rows or length > self.rows.length:
            wanted = max(_power_of_two(num_rows), self._parked.num_rows_needed)
            roomy = min(wanted, self.num_rows_of(length))
            self._parked.trim(roomy, length)
            self.prefixes.evict(roomy * length + self.prefixes.num_slots - self.num_slots_allowed)
            self.rows.resize(roomy, length)

    def _shrink(self) -> None:
        """Shrinks the rows to the running sequences, to make room for prefixes."""
        length = _rounded(max(self._lengths_max, default=0))
        self.rows.resize(len(self._lengths_max), length)


def _rounded(length: int) -> int:
    return -(-length // LENGTH_STEP) * LENGTH_STEP


def _power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()
