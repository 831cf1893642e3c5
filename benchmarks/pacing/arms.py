"""Gives the daemons of `benchmarks.pacing.serving` their policies.

The gate and calibrated are the product's own. The oracle exists only here.
"""

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from unittest.mock import patch

from benchmarks.links.probe import Probe, wait_for
from benchmarks.pacing.loads import InformedOracle, Schedule
from p2pdiloco import node
from p2pdiloco.pacing.forecast import SyncProfile
from p2pdiloco.pacing.pacer import Pacer, Served, policy_called
from p2pdiloco.pacing.policies import Fixed, Moment, Policy, Pressure

ARMS = ("random", "pressure-gate", "calibrated", "oracle")
SERVER = "server"


@contextmanager
def paced_by(arm: str, schedule: Schedule) -> Iterator[None]:
    """Applies to the daemons of a forkserver that is started inside the block. Only the serving
    node asks for time, so that its policy alone chooses the moments."""

    def pacer(_policy_of_the_spec: Policy) -> Pacer:
        probe = Probe.inherited()
        if probe.name != SERVER:
            return Pacer(Fixed())
        if arm == "oracle":
            return OraclePacer(schedule, probe)
        return Pacer(policy_called(arm, random.Random(f"moments {schedule.seed}")))

    with patch.object(node, "Pacer", pacer):
        yield


class OraclePacer(Pacer):
    """Knows the schedule, and measures which seconds of a merge disturb."""

    def __init__(self, schedule: Schedule, probe: Probe) -> None:
        self._sync = SyncProfile()
        started = cache(lambda: float(wait_for(probe.directory / "start")))
        oracle = InformedOracle(schedule, lambda: time.monotonic() - started(), self._sync.weights)
        super().__init__(oracle)

    def asks_for_time(self, moment: Moment) -> bool:
        """It plans once for each window, from the present on, so not before the window opens."""
        return moment.steps < moment.opens or super().asks_for_time(moment)

    def measured(self, pressure: Pressure, served: Served | None) -> None:
        super().measured(pressure, served)
        if served:
            self._sync.add(served.syncing, len(served.answers), served.num_late)
