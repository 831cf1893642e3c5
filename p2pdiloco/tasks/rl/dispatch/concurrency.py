"""Limits a replica's concurrent trajectories by AIMD.

A trajectory that waits for its environment will soon need its KV cache again. Too many such
trajectories evict each other's caches, and the replica then does little but prefill. The window W
limits their number, and counts a trajectory also while its environment acts. It follows CONCUR
(arXiv 2601.22705):

    W + INCREASE    while the cache is used below USE_LOW
    W * DECREASE    if it is used above USE_HIGH and the hit rate is below HIT_LOW
    W               otherwise

It is updated every `CYCLE` finished turns (WAR's delta). WAR (arXiv 2607.17299) prints the rule
with the hit rate's sign reversed and gives no reason; this is CONCUR's direction. Cache use counts
only the window's trajectories, since the rest is evictable. Our constants are untuned; CONCUR's are
0.2, 0.5 and 0.2, increase 2, decrease 0.5.
"""

from dataclasses import dataclass

USE_LOW = 0.75
USE_HIGH = 0.75
HIT_LOW = 0.8
INCREASE = 2.0
DECREASE = 0.8
CYCLE = 8
"""Turns over which the hit rate is averaged."""


@dataclass(slots=True)
class ConcurrencyLimit:
    """A replica's window. `size` is the number of trajectories that may be active, at least 1."""

    size: float
    _hits: float = 0.0
    _turns: int = 0

    def observe(self, hit: float, use: float) -> None:
        """Records a finished turn, and adjusts the window after every `CYCLE` turns.

        `hit` is the share of the reusable tokens that were reused. `use` is the share of the cache
        that the window's trajectories need.
        """
        self._hits += hit
        self._turns += 1
        if self._turns < CYCLE:
            return
        hit_rate = self._hits / self._turns
        self._hits = 0.0
        self._turns = 0
        if use < USE_LOW:
            self.size += INCREASE
        elif use > USE_HIGH and hit_rate < HIT_LOW:
            self.size = max(1.0, self.size * DECREASE)

    def bound(self, num_wanted: int) -> None:
        """Caps the window at the demand, as WAR does, so that an unfilled window cannot grow."""
        self.size = max(1.0, min(self.size, num_wanted))
