"""Measures the speed of a learner that waits for rollouts.

It uses elapsed time: steps come in bursts, and one without any advantage takes microseconds.
"""

from collections import deque

WINDOW_S = 60.0
"""The speed is taken from the newest sample that is at least this old."""
KNOWN_AFTER_S = 5.0


class RolloutSpeed:
    def __init__(self, now: float) -> None:
        self._tokens = 0
        self._samples = deque([(now, 0)])
        """(when, tokens so far), at most one for each second."""

    def after(self, tokens: int, now: float) -> float:
        """Counts these tokens. Returns the tokens per second, or 0 while they are not known."""
        self._tokens += tokens
        if int(now) == int(self._samples[-1][0]) and len(self._samples) > 1:
            self._samples.pop()
        self._samples.append((now, self._tokens))
        while self._samples[1][0] <= now - WINDOW_S:
            self._samples.popleft()
        since, tokens_then = self._samples[0]
        return (self._tokens - tokens_then) / (now - since) if now - since >= KNOWN_AFTER_S else 0.0
