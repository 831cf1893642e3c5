"""Decides whether the arithmetic of merges may pause now, to leave its core to an answer.

On a machine that also serves the model, merges and generation compete for the processor. The thread
that merges works through a queue of *jobs*, and pauses while an answer is being generated, for as
long as the rounds can afford.
"""

from collections import deque
from dataclasses import dataclass

PAUSES_MAX_S = 8.0
"""The most that one merge pauses. A peer gives up on a request that is silent for 10 s."""
QUEUED_MAX_S = 3.0
"""Pauses end while a job has been queued for this long.

The job may be the copying of a snapshot, which holds up the learner's reports of its steps. After
5 s without those, the learner would count as stalled.
"""
JOBS_KEPT = 64
"""The jobs whose durations are remembered, which are those of about eight merges."""
RESERVED_JOBS = 2
"""Pauses end in time for this many long jobs: the running one, and the one that a round needs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PauseAllowance:
    """The pauses that the rounds can afford: `seconds` in all, counted from the time `since`."""

    seconds: float
    since: float
    deadline: float
    """When the most urgent round needs our result."""


class PauseLog:
    """Records the merging thread's recent pauses and jobs, and checks them against an allowance."""

    def __init__(self) -> None:
        self.total_s = 0.0
        self._pauses: deque[tuple[float, float]] = deque()
        """The start of each pause that still counts, and `total_s` before it."""
        self._jobs_s: deque[float] = deque(maxlen=JOBS_KEPT)

    def add_pause(self, start: float, end: float) -> None:
        self._pauses.append((start, self.total_s))
        self.total_s += end - start

    def add_job(self, working_s: float) -> None:
        """Records how long a job took without its pauses."""
        self._jobs_s.append(working_s)

    def may_pause(self, allowance: PauseAllowance | None, now: float, queued_s: float) -> bool:
        """Returns whether there is time for a pause. The next job has waited for `queued_s`."""
        if allowance is None or queued_s >= QUEUED_MAX_S:
            return False
        reserve_s = RESERVED_JOBS * max(self._jobs_s, default=0.0)
        if now + reserve_s >= allowance.deadline:
            return False
        return self._paused_s(allowance.since) < min(allowance.seconds, PAUSES_MAX_S)

    def _paused_s(self, since: float) -> float:
        """Returns the length of the pauses since a time, and forgets the earlier ones."""
        while self._pauses and self._pauses[0][0] < since:
            self._pauses.popleft()
        if not self._pauses:
            return 0.0
        _, before_s = self._pauses[0]
        return self.total_s - before_s
