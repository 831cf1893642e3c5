"""The time that a learner may spend on evaluation, whoever asks for it.

The budget is a share of the time since the first step, and every evaluation is charged to it. One
that can wait starts only once it is paid for, so the share holds whenever the run ends. A check of
unwitnessed work holds up merges, so it may overdraw the budget, and the others then wait longer.
"""

import math

SCORE_SHARE = 0.04
"""The rest of 5 % is for an unexpectedly slow evaluation, and for checks of unwitnessed work."""
CHECK_SHARE = SCORE_SHARE / 2
"""The bootstrap peer checks repeatedly while a member trains alone. Its curve gets the rest."""
FORWARD_SHARE = 0.5
"""The cost of evaluating a token over that of training on it. Without an adapter it is a third."""


class ScoreBudget:
    """`score_tokens` is the size of an evaluation in the unit of a step's tokens. It predicts the
    time of the first one, and each one predicts that of the next."""

    def __init__(self, score_tokens: int) -> None:
        self._score_tokens = score_tokens
        self._first_step_at = math.inf
        self._trained_s, self._trained_tokens = 0.0, 0
        self._spent_s = 0.0
        self._last_score_s: float | None = None

    def add_step(self, now: float, step_s: float, tokens: int) -> None:
        """Counts a step that has just ended."""
        self._first_step_at = min(self._first_step_at, now - step_s)
        self._trained_s += step_s
        self._trained_tokens += tokens

    def charge(self, seconds: float, was_scored: bool) -> None:
        """Charges a pause. Answers, or a failed evaluation, say nothing of the next one."""
        self._spent_s += seconds
        if was_scored:
            self._last_score_s = seconds

    def allows_score(self, now: float, count: int = 1) -> bool:
        earned_s = SCORE_SHARE * (now - self._first_step_at)
        return self._spent_s + count * self._expected_s <= earned_s

    @property
    def _expected_s(self) -> float:
        if self._last_score_s is not None:
            return self._last_score_s
        return FORWARD_SHARE * self._score_tokens * self._trained_s / max(1, self._trained_tokens)
