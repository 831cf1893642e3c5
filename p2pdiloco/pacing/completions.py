"""Measures the latency and load of the completions that this node serves itself, for the pacer.

Answers differ in length, so their latency is in seconds per token: the time from the request to its
last token, divided by the number of tokens. This is the normalized latency of Orca (Yu et al.,
2022), except that the prompt's tokens count a little too.

The node does not see any time that an answer spends waiting on a full uplink.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

from p2pdiloco.pacing.calibration import ANSWERS_KEPT, LatencySample
from p2pdiloco.pacing.pacer import Served

PROMPT_TOKEN_WEIGHT = 1 / 16
"""A prompt is read in one pass, so its tokens take far less time than generated ones."""
TARGET_FACTOR = 2.0
"""By default, an answer is late if it is this much slower than the median undisturbed one."""
LOAD_OVER_S = 3.0
"""The load is the request rate over this long."""
IDLE_S = 600.0
"""After this long without work, the node no longer counts as serving."""
REQUESTS_MAX = 1024
"""The most requests tracked. Cancelled ones never finish, and new ones push them out."""


@dataclass(slots=True)
class _Request:
    """A request that is being answered: its arrival, the load then, and its tokens so far."""

    asked_at: float
    load: float
    num_tokens: int = 0


class CompletionLog:
    """Tracks requests by their numbers, until `since_last` hands their latencies to the pacer."""

    def __init__(self) -> None:
        self._open: dict[int, _Request] = {}
        self._arrivals: deque[float] = deque(maxlen=REQUESTS_MAX)
        self._finished: deque[tuple[_Request, float, float]] = deque(maxlen=REQUESTS_MAX)
        """Each finished request, with the time when it finished and its seconds per token."""
        self._undisturbed_s: deque[float] = deque(maxlen=ANSWERS_KEPT)
        self._num_asked = 0
        self._worked_at = 0.0

    def asked(self, number: int, now: float) -> None:
        if len(self._open) == REQUESTS_MAX:
            del self._open[next(iter(self._open))]
        self._arrivals.append(now)
        self._open[number] = _Request(now, self._load(now))
        self._num_asked += 1
        self._worked_at = now

    def progressed(self, number: int, num_tokens: int, now: float) -> None:
        request = self._open.get(number)
        if request:
            request.num_tokens += num_tokens
            self._worked_at = now

    def finished(self, number: int, prompt_tokens: int, now: float) -> None:
        request = self._open.pop(number, None)
        if request:
            tokens = max(1, request.num_tokens) + PROMPT_TOKEN_WEIGHT * prompt_tokens
            self._finished.append((request, now, (now - request.asked_at) / tokens))

    def since_last(
        self,
        now: float,
        spent_s: float,
        met_sync: Callable[[float, float], bool],
        target_s: float | None = None,
    ) -> Served | None:
        """Returns the answers that have finished since the last call, `spent_s` seconds ago.

        Returns None if the node is idle, or has not yet given any answer without a sync. `met_sync`
        tells whether a sync overlapped an interval of time.
        """
        answers = tuple(
            LatencySample(token_s, request.load, met_sync(request.asked_at, at))
            for request, at, token_s in self._finished
        )
        rate = self._num_asked / spent_s
        self._num_asked = 0
        self._finished.clear()
        self._undisturbed_s.extend(answer.latency_s for answer in answers if not answer.syncing)
        if not self._undisturbed_s or now > self._worked_at + IDLE_S:
            return None
        if target_s is None:
            target_s = TARGET_FACTOR * median(self._undisturbed_s)
        return Served(target_s, self._load(now), rate, answers, per_token=True)

    def _load(self, now: float) -> float:
        """Returns the recent requests per second."""
        while self._arrivals and self._arrivals[0] <= now - LOAD_OVER_S:
            self._arrivals.popleft()
        return len(self._arrivals) / LOAD_OVER_S
