"""Tells a faulty machine from an owner's code that is nondeterministic.

When a peer's result differs from ours, a second local process runs the code. If the code is merely
nondeterministic, that process sides with the peer as often as with us, however often the code
varies. Each finding is therefore added to a sum that never falls below 0 (Page's CUSUM test, as in
tolerance.py). Only a machine that is the odd one out again and again reaches the limit.

Each peer has two sums. One counts against the peer. The other counts against this machine, when the
code fails here on an episode that the peer has scored. `benchmarks/rl/disputes.py` measures the
error rates.
"""

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass
from enum import Enum

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.reputation import WORKERS_MAX

DISPUTES_MAX = 16.0
"""The limit of a sum. It may be generous, since no disputed episode is learnt from."""
ASIDE_S = 600.0
"""A machine that finds itself at fault stays out of the run for this long."""
VOUCHED_S = 1800.0
"""For this long, reproducing any peer's result shows that this machine is sound.

One peer could otherwise put another out of the run, by sending answers on which the code raises an
exception.
"""
SUBJECTS_KEPT = 256
"""How many disputes are remembered so that each counts only once. The answers of a group are often
identical, and the code's replies are cached."""


class Finding(Enum):
    """What a check has shown, with its weight against the peer and against this machine."""

    AGREES = (-0.1, -0.1)
    """Both machines got the same result. The sum against a machine that differs on fewer than one
    episode in eleven drifts towards 0."""
    WAVERS = (-4.0, -4.0)
    """Our two processes differ from each other."""
    PEER_DIFFERS = (1.0, 0.0)
    """Our two processes agree with each other, but not with the peer."""
    FAILS_HERE = (0.0, 1.0)
    """The code fails here, but has not failed at the peer."""


@dataclass(slots=True)
class _Sums:
    """The evidence against one peer, and the evidence from its episodes against this machine."""

    theirs: float = 0.0
    ours: float = 0.0
    agreed_at: float = float("-inf")
    """When the code last gave one of the peer's results here."""


class Disputes:
    """The sums of each peer. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._sums: dict[PeerId, _Sums] = {}
        self._subjects: deque[int] = deque(maxlen=SUBJECTS_KEPT)

    def convicts(self, peer: PeerId, finding: Finding, subject: Hashable, now: float) -> bool:
        """Adds a finding about `subject`, and returns whether a machine is now proven faulty.

        That machine is the peer after `PEER_DIFFERS`, and this one after `FAILS_HERE`.
        """
        if finding is not Finding.AGREES:
            key = hash((peer, subject))
            if key in self._subjects:
                return False
            self._subjects.append(key)
        sums = self._sums.pop(peer, _Sums())
        self._sums[peer] = sums  # Reinserting keeps the least recently seen peer first.
        if len(self._sums) > WORKERS_MAX:
            del self._sums[next(iter(self._sums))]
        theirs, ours = finding.value
        sums.theirs = max(0.0, sums.theirs + theirs)
        sums.ours = min(max(0.0, sums.ours + ours), DISPUTES_MAX)
        if finding is Finding.AGREES:
            sums.agreed_at = now
        if sums.theirs >= DISPUTES_MAX:
            sums.theirs = 0.0
            return True
        is_failing = finding is Finding.FAILS_HERE and sums.ours == DISPUTES_MAX
        is_vouched_for = any(
            not each.ours and now <= each.agreed_at + VOUCHED_S for each in self._sums.values()
        )
        return is_failing and not is_vouched_for
