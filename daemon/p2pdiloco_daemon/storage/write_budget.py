"""Limits the bytes that a node writes in a day, so that it does not wear out an SSD.

Each kind of file has a share of the budget. A write that is over budget is deferred or skipped.

The budget does not cover a node's own download, a change of lineage, or what it keeps for a joining
peer. Nor does it cover what the node writes when it stops, pauses or finishes, or when `export` or
`rollback` asks for it.
"""

from collections.abc import Callable

from p2pdiloco.limits.settings import WRITE_BYTES_PER_DAY_DEFAULT

DAY_S = 86_400
BYTES_PER_DAY = WRITE_BYTES_PER_DAY_DEFAULT

LINEAGE_SHARE = 0.6
"""The share for merges, snapshots and averages, which the fragments divide by their sizes."""
CHECKPOINT_SHARE = 0.25
"""The share for a learner's inner checkpoint, and for the owner's best model and kept states.

An owner who trains has both, so all shares of that node are scaled down to fit the budget. Its log
then waits a quarter longer for each write."""
LEDGER_SHARE = 0.1
"""The share for the JSON files. The remaining 5 % are for logs, curves and the count of traffic."""

CAPACITY_S = 3600.0
"""A bucket can save up its share for this long, or for its largest write if that takes longer."""
FILE_BYTES = 16_384
"""The metadata and journal blocks that a synced file costs beside its content."""

Clock = Callable[[], float]


def seconds_to_earn(num_bytes: int, share: float, limit: int | None = None) -> float:
    """Returns the seconds in which a share of the budget earns a write of `num_bytes`.

    `limit` is the user's own budget in bytes a day, if there is one.
    """
    return DAY_S * num_bytes / (share * (limit or BYTES_PER_DAY))


class TokenBucket:
    """Limits the rate of the writes that belong to one share of the budget.

    It counts in seconds: each second earns one, and a write costs its `seconds_to_earn`. The
    balance is therefore the time since `_empty_at`, up to the bucket's capacity.

    The bucket starts full, less two of its largest writes, which stand for what a node writes at
    its start. Only one thread may call `spend`. `limit` returns the budget, which may change.
    """

    def __init__(
        self, share: float, largest_bytes: int, clock: Clock, limit: Callable[[], int | None]
    ) -> None:
        self._share = share
        self._largest_bytes = largest_bytes
        self._limit = limit
        self._clock = clock
        largest_s = self._seconds_for(largest_bytes)
        self._empty_at = clock() - max(0.0, CAPACITY_S - 2 * largest_s)
        """The time at which the bucket was empty, or will be if it is overdrawn."""

    def allows(self, num_bytes: int = 0) -> bool:
        return self._clock() - self._empty_at >= self._seconds_for(num_bytes)

    def spend(self, num_bytes: int) -> None:
        """Charges a write. An overdraft delays the next one."""
        capacity_s = max(CAPACITY_S, self._seconds_for(self._largest_bytes))
        since = max(self._empty_at, self._clock() - capacity_s)
        self._empty_at = since + self._seconds_for(num_bytes)

    def _seconds_for(self, num_bytes: int) -> float:
        return seconds_to_earn(num_bytes, self._share, self._limit())
