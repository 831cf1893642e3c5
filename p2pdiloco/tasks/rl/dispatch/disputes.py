"""Tells a faulty machine from an owner's code that is nondeterministic.

Where a peer's result differs from ours, a second process of ours runs the code. If all three are
alike in kind, that process sides with the peer as often as with us, however often the code varies.
So each finding adds to a sum that never falls below 0 (Page's CUSUM test, as in tolerance.py), and
only a machine that is the odd one out again and again reaches the limit.

Each peer has two sums: one against it, and one against this machine, for results of the peer that
the code fails to give here. `benchmarks/rl/disputes.py` measures the error rates.
"""

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass
from enum import Enum

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.reputation import WORKERS_MAX

DISPUTES_MAX = 16.0
"""The limit of a sum. It may be generous, since no disputed episode is learnt from."""
VOUCHED_S = 1800.0
"""For this long, a peer whose results the code gives here shows that this machine is sound. One
peer could otherwise put another out of the run, with answers on which the code raises."""
SUBJECTS_KEPT = 256
"""The answers of a group are often the same, and replies are cached, so each counts once."""


class Finding(Enum):
    """What a check has shown, with its weight against the peer and against this machine."""

    AGREES = (-0.1, -0.1)
    """A machine that differs on fewer than one episode in eleven costs only those."""
    WAVERS = (-4.0, -4.0)
    """Our two processes differ from each other."""
    PEER_DIFFERS = (1.0, 0.0)
    FAILS_HERE = (0.0, 1.0)


@dataclass(slots=True)
class _Sums:
    theirs: float = 0.0
    ours: float = 0.0
    scored_at: float = float("-inf")
    """When the code last gave one of the peer's results here."""


class Disputes:
    """The sums of each peer. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._sums: dict[PeerId, _Sums] = {}
        self._subjects: deque[int] = deque(maxlen=SUBJECTS_KEPT)

    def convicts(self, peer: PeerId, finding: Finding, subject: Hashable, now: float) -> bool:
        """Adds a finding on `subject`, and returns whether the one whom it accuses is at fault."""
        if finding is not Finding.AGREES:
            if (key := hash((peer, subject))) in self._subjects:
                return False
            self._subjects.append(key)
        sums = self._sums[peer] = self._sums.pop(peer, _Sums())
        if len(self._sums) > WORKERS_MAX:
            del self._sums[next(iter(self._sums))]
        theirs, ours = finding.value
        sums.theirs = max(0.0, sums.theirs + theirs)
        sums.ours = min(max(0.0, sums.ours + ours), DISPUTES_MAX)
        if finding is Finding.AGREES:
            sums.scored_at = now
        if sums.theirs >= DISPUTES_MAX:
            sums.theirs = 0.0
            return True
        is_failing = finding is Finding.FAILS_HERE and sums.ours == DISPUTES_MAX
        return is_failing and all(
            s.ours or now > s.scored_at + VOUCHED_S for s in self._sums.values()
        )
