"""The arms of `benchmarks.pacing.yielding`, between which running daemons switch by a file."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from benchmarks.links.probe import Probe
from benchmarks.links.recording import recording
from p2pdiloco.pacing.pauses import PauseAllowance
from p2pdiloco.protocol.membership import Heard
from p2pdiloco.strategies.quorum import synchronizer
from p2pdiloco.strategies.quorum.due import is_round_due
from p2pdiloco.strategies.quorum.round import Round
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.synchronizer import Synchronizer
from p2pdiloco_daemon.system.yielding_thread import YieldingThread
from p2pdiloco_daemon.training.learner.supervision.learner import Learner

NO_MERGES = "no merges"
NOT_YIELDING = "not yielding"
YIELDING = "yielding"
ARMS = (NO_MERGES, NOT_YIELDING, YIELDING)
LEARNER = "benchmarks.pacing.learner"
MERGES_FILE = "merges"
"""Rounds are due only while this file exists."""
YIELDS_FILE = "yields"
"""Merges pause only while this file exists."""


@contextmanager
def switching() -> Iterator[None]:
    """Applies to the daemons of a forkserver that is started inside the block."""
    allow = YieldingThread.allow
    invite = Synchronizer.invite

    def is_due_in_arm(node: QuorumState, register: QuorumRegister, others: Heard) -> bool:
        return _exists(MERGES_FILE) and is_round_due(node, register, others)

    def allow_in_arm(self: YieldingThread, allowance: PauseAllowance | None, now: float) -> None:
        allow(self, allowance if _exists(YIELDS_FILE) else None, now)

    def logged_invite(self: Synchronizer, register: QuorumRegister, round_: Round) -> None:
        Probe.inherited().log("opened", version=round_.id.version)
        invite(self, register, round_)

    with (
        recording(),
        patch.object(Learner, "module", LEARNER),
        patch.object(synchronizer, "is_round_due", is_due_in_arm),
        patch.object(YieldingThread, "allow", allow_in_arm),
        patch.object(Synchronizer, "invite", logged_invite),
    ):
        yield


def _exists(name: str) -> bool:
    return (Probe.inherited().directory / name).exists()
