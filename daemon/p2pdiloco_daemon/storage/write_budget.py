"""Limits the bytes that a node writes in a day, so that it does not wear out an SSD.

Each kind of file has a share of the budget. A write that is over budget is deferred or skipped.
"""

from collections.abc import Callable
from functools import partial

DAY_S = 86_400
BYTES_PER_DAY = 50_000_000_000
"""The default. A consumer SSD of 1 TB is rated for about 600 TB; this takes 3 % of that a year."""

LINEAGE_SHARE = 0.6
"""For merges, snapshots and averages. Fragments divide it by size."""
CHECKPOINT_SHARE = 0.25
"""For a member's inner checkpoint, or the bootstrap peer's best model and kept states."""
LEDGER_SHARE = 0.1
"""For the JSON files. The remaining 5 % are for logs, curves and the count of traffic."""

CAPACITY_S = 3600.0
"""A bucket holds this long's worth of its share, or its largest write if that is more."""
FILE_BYTES = 16_384
"""The metadata and journal blocks that a synced file costs beside its content."""

Clock = Callable[[], float]


def seconds_to_earn(num_bytes: int, share: float, limit: int | None = None) -> float:
    """Returns how long a share of the budget takes to allow this write. `limit` is the user's
    budget in bytes a day."""
    return DAY_S * num_bytes / (share * (limit or BYTES_PER_DAY))


class TokenBucket:
    """Rate-limits the writes of one share of the budget. Only one thread may `spend`. It starts
    full, less two of its largest writes, which a node's start takes."""

    def __init__(
        self, share: float, largest_bytes: int, clock: Clock, limit: int | None = None
    ) -> None:
        self._seconds_for, self._clock = partial(seconds_to_earn, share=share, limit=limit), clock
        largest_s = self._seconds_for(largest_bytes)
        self._capacity_s = max(CAPACITY_S, largest_s)
        self._empty_at = clock() - max(0.0, CAPACITY_S - 2 * largest_s)

    def allows(self, num_bytes: int = 0) -> bool:
        return self._clock() - self._empty_at >= self._seconds_for(num_bytes)

    def spend(self, num_bytes: int) -> None:
        """Charges a write. An overdraft delays the next one."""
        since = max(self._empty_at, self._clock() - self._capacity_s)
        self._empty_at = since + self._seconds_for(num_bytes)
