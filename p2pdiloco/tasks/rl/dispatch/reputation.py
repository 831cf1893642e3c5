"""Keeps statistics on each worker, and suspends workers that misbehave.

A failed request causes a short, growing backoff. A malformed turn or a timeout causes a long
suspension.
"""

from dataclasses import dataclass, field

from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId, sentence

FAILED_S = 1.0
FAILED_MAX_S = 120.0
"""The first and the longest backoff after a failed request. A worker needs a few seconds to
restart."""
SUSPENDED_S = 600.0
SUSPENDED_MAX_S = 4 * 3600.0
"""The first and longest suspension for a malformed turn or a timeout."""
WORKERS_MAX = 1024
"""Beyond this many records, the one with the fewest turns is evicted."""


@dataclass(slots=True)
class WorkerRecord:
    """One worker's totals since this node started."""

    turns: int = 0
    tokens: int = 0
    """Generated tokens."""
    prompt_tokens: int = 0
    reused: int = 0
    """Prompt tokens that came from the cache."""
    failures: int = 0
    last_problem: str | None = None


@dataclass
class WorkerReputation:
    """The workers' records. Times are monotonic seconds."""

    records: dict[PeerId, WorkerRecord] = field(default_factory=dict)
    _failed: Backoff = field(default_factory=lambda: Backoff(FAILED_S, FAILED_MAX_S))
    _suspended: Backoff = field(default_factory=lambda: Backoff(SUSPENDED_S, SUSPENDED_MAX_S))

    def may_ask(self, worker: PeerId, now: float) -> bool:
        return self._failed.over(worker, now) and self._suspended.over(worker, now)

    def reported(self, worker: PeerId) -> None:
        """Records that the worker is available, so that it is listed even if it gets no turn."""
        self._of(worker)

    def gave(self, worker: PeerId, new_tokens: int, prompt_tokens: int, reused: int) -> None:
        """Records a turn that passed its checks."""
        record = self._of(worker)
        record.turns += 1
        record.tokens += new_tokens
        record.prompt_tokens += prompt_tokens
        record.reused += min(reused, prompt_tokens)
        self._failed.forgive(worker)

    def failed(self, worker: PeerId, reason: str, now: float) -> float:
        """Records a failed request, and returns the backoff in seconds."""
        record = self._of(worker)
        record.failures += 1
        record.last_problem = sentence(reason)
        return self._failed.begin(worker, now)

    def suspend(self, worker: PeerId, reason: str, now: float) -> float:
        """Records a malformed turn or a missed deadline, and returns the suspension in seconds."""
        record = self._of(worker)
        record.failures += 1
        record.last_problem = sentence(reason)
        return self._suspended.begin(worker, now)

    def _of(self, worker: PeerId) -> WorkerRecord:
        if worker not in self.records and len(self.records) >= WORKERS_MAX:
            del self.records[min(self.records, key=lambda peer: (self.records[peer].turns, peer))]
        return self.records.setdefault(worker, WorkerRecord())
