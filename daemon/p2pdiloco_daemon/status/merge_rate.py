"""Measures how fast tokens are merged, from a total that grows in jumps."""

from collections import deque
from itertools import pairwise

WINDOW_S = 600.0
JUMPS_KEPT_MIN = 16
"""Where merges are rare, the window stretches to hold this many."""
JUMPS_KEPT_MAX = 1024
JUMPS_NEEDED = 3
STALL_S = 60.0
STALL_GAPS = 3
"""Merging has stalled after `STALL_S` and this many of its longest recent gaps."""


class MergeRate:
    """The rate is taken from jump to jump, so it does not sag between merges."""

    def __init__(self) -> None:
        self._total: int | None = None
        self._jumps: deque[tuple[float, int]] = deque(maxlen=JUMPS_KEPT_MAX)

    def add(self, now: float, total: int | None) -> None:
        """Adds a sample. None, while the node catches up, and a rollback discard the history."""
        before, self._total = self._total, total
        if total is None or before is None or total < before:
            self._jumps.clear()
        elif total > before:
            self._jumps.append((now, total))
            while len(self._jumps) > JUMPS_KEPT_MIN and self._jumps[0][0] < now - WINDOW_S:
                self._jumps.popleft()

    def is_stalled(self, now: float) -> bool:
        gaps = [later - earlier for (earlier, _), (later, _) in pairwise(self._jumps)]
        return bool(gaps) and now - self._jumps[-1][0] > max(STALL_S, STALL_GAPS * max(gaps))

    def tokens_per_s(self, now: float) -> float | None:
        if len(self._jumps) < JUMPS_NEEDED or self.is_stalled(now):
            return None
        (start, first), (end, last) = self._jumps[0], self._jumps[-1]
        return (last - first) / (end - start) if end > start else None
