"""Makes daemons log their states.

Like the baselines, they do not evaluate during the run. Nothing else that they decide changes.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from benchmarks.links.probe import Probe
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.replica import Replica
from p2pdiloco_daemon.member.workloads import serving
from p2pdiloco_daemon.training.learner.supervision.learner import Learner


@contextmanager
def recording() -> Iterator[None]:
    """Applies to the daemons of a forkserver that is started inside the block."""
    put = Replica.put

    def logged_put(self: Replica, state: FragmentState) -> None:
        put(self, state)
        probe = Probe.inherited()
        probe.log("state", fragment=state.fragment, version=state.version, digest=state.digest)

    trains = property(lambda _: Probe.inherited().trains)
    with (
        patch.object(Learner, "module", "benchmarks.links.learner"),
        patch.object(Learner, "_evaluate_if_due", lambda *_: None),
        # A learner that only adds noise has no base, so a rollout worker loads its own.
        patch.object(serving.ServingWorkload, "_shares_learners_process", trains),
        patch.object(Replica, "put", logged_put),
    ):
        yield
