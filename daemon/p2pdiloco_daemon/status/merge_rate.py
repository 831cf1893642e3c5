"""Measures the growth of a total that jumps with each merge, such as the merged tokens."""

from collections import deque
from itertools import pairwise

WINDOW_S = 600.0
"""The rate is measured over this much recent time."""
JUMPS_KEPT_MIN = 16
"""If merges are rare, the window is extended until it holds this many jumps."""
JUMPS_KEPT_MAX = 1024
JUMPS_NEEDED = 3
"""The fewest jumps from which a rate is computed."""
STALL_S = 60.0
STALL_GAPS = 3
"""Merging counts as stalled after both `STALL_S` and this many times its longest recent gap."""


class MergeRate:
    """Measures the rate from one jump of the total to another, so it does not sag between
    merges."""

    def __init__(self) -> None:
        self._total: int | None = None
        self._jumps: deque[tuple[float, int]] = deque(maxlen=JUMPS_KEPT_MAX)

    def add(self, now: float, total: int | None) -> None:
        """Adds a sample of the total.

        The history is discarded if `total` is None, as it is while the node catches up, or if it
        has fallen, as after a rollback.
        """
        before = self._total
        self._total = total
        if total is None or before is None or total < before:
            self._jumps.clear()
        elif total > before:
            self._jumps.append((now, total))
            while len(self._jumps) > JUMPS_KEPT_MIN and self._jumps[0][0] < now - WINDOW_S:
                self._jumps.popleft()

    def is_stalled(self, now: float) -> bool:
        gaps = [later - earlier for (earlier, _), (later, _) in pairwise(self._jumps)]
        return bool(gaps) and now - self._jumps[-1][0] > max(STALL_S, STALL_GAPS * max(gaps))

    def per_s(self, now: float) -> float | None:
        """Returns the recent rate, or None if there are too few jumps or merging has stalled."""
        if len(self._jumps) < JUMPS_NEEDED or self.is_stalled(now):
            return None
        (start, first) = self._jumps[0]
        (end, last) = self._jumps[-1]
        return (last - first) / (end - start) if end > start else None
