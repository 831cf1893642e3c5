"""Detects a dispatcher that is alive but dispatches nothing.

A synchronizer is normally skipped when a round is overdue. In an RL run no round is due before the
learners have shares, so an idle dispatcher would stall the swarm forever.
"""

from collections.abc import Hashable

PATIENCE_S = 60.0
"""The timeout without a share or a request. A dispatcher polls its workers twice a second, and
pings every member several times in this period."""


class DispatcherTimeout:
    """A timer to be polled about once a second."""

    def __init__(self) -> None:
        self._seen: Hashable = None
        self._since = 0.0

    def is_over(self, version: int, dispatcher: Hashable, signs: Hashable, now: float) -> bool:
        """Returns whether the dispatcher has been idle for so long that it should be skipped.

        `signs` is any value that changes with each request from the dispatcher. It is None while
        this node needs nothing from the dispatcher.
        """
        seen = (version, dispatcher, signs)
        if seen != self._seen or signs is None:
            self._seen = seen
            self._since = now
        if now - self._since < PATIENCE_S:
            return False
        self._since = now
        return True
