"""Measures the speed of an RL learner, which spends part of its time waiting for rollouts.

It uses elapsed time and not step times, because steps come in bursts, and a step in which no
episode has an advantage takes only microseconds.
"""

from collections import deque

WINDOW_S = 60.0
"""The speed is measured since the newest sample that is at least this old."""
KNOWN_AFTER_S = 5.0


class RolloutSpeed:
    """Measures the tokens per second over a sliding window."""

    def __init__(self, now: float) -> None:
        self._tokens = 0
        self._samples = deque([(now, 0)])
        """Pairs of a time and the total tokens at that time, at most one for each second."""

    def after(self, tokens: int, now: float) -> float:
        """Adds these tokens, and returns the tokens per second, or 0 if it is too early to tell."""
        self._tokens += tokens
        last_sampled_at, _ = self._samples[-1]
        if int(now) == int(last_sampled_at) and len(self._samples) > 1:
            self._samples.pop()
        self._samples.append((now, self._tokens))
        while self._samples[1][0] <= now - WINDOW_S:
            self._samples.popleft()
        since, tokens_then = self._samples[0]
        elapsed_s = now - since
        return (self._tokens - tokens_then) / elapsed_s if elapsed_s >= KNOWN_AFTER_S else 0.0
