"""Measures the time between a run's merges, and notices when they have stalled."""

from collections import deque
from itertools import pairwise

MERGES_KEPT = 32
"""The number of recent merges whose gaps count as usual."""
MERGES_NEEDED = 3
"""The fewest merges from which a period is computed."""
STALL_S = 60.0
STALL_GAPS = 3
"""Merging counts as stalled after both `STALL_S` and this many times its longest recent gap."""


class MergeWatch:
    """Keeps the times at which the model's version has grown."""

    def __init__(self) -> None:
        self._version: int | None = None
        self._merges: deque[tuple[float, int]] = deque(maxlen=MERGES_KEPT)

    def add(self, now: float, version: int | None) -> None:
        """Adds a sample of the version.

        The history is discarded if `version` is None, as it is while the node catches up, or if it
        has fallen, as after a rollback.
        """
        before = self._version
        self._version = version
        if version is None or before is None or version < before:
            self._merges.clear()
        elif version > before:
            self._merges.append((now, version))

    def is_stalled(self, now: float) -> bool:
        gaps = [later - earlier for (earlier, _), (later, _) in pairwise(self._merges)]
        return bool(gaps) and now - self._merges[-1][0] > max(STALL_S, STALL_GAPS * max(gaps))

    def period_s(self, now: float) -> float | None:
        """Returns the mean time per version, or None after too few merges or during a stall."""
        if len(self._merges) < MERGES_NEEDED or self.is_stalled(now):
            return None
        start, first = self._merges[0]
        end, last = self._merges[-1]
        return (end - start) / (last - first)
