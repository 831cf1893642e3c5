"""A node that notes the rollouts that it dispatches, and the payloads that it makes.

python -m benchmarks.rl.timed_node ARM JOURNAL PYTHON -P -m p2pdiloco_daemon.cli.main join ...

ours      as it is
plain     drafts nothing, and places a trajectory on the worker with the fewest, where it stays
dense     plans dense payloads, as on a fast link
sparse    plans the run's least density, as on the slowest links
"""

import os
import sys
import time
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.rl import journal
from p2pdiloco.optim.merge import Vector, norm
from p2pdiloco.optim.replica import Replica, SparseGradient
from p2pdiloco.pacing.adaptive import Payloads
from p2pdiloco.pacing.link_budget import DENSE
from p2pdiloco.pacing.rollouts import RolloutPlan, plan_waits
from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.strategies.quorum import state
from p2pdiloco.tasks.rl.dispatch.placement import Rules
from p2pdiloco.tasks.rl.episodes import unpack
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.rl.dispatch import service
from p2pdiloco_daemon.rl.dispatch.step_rollout import StepRollout
from p2pdiloco_daemon.rl.worker.worker import Rollouts

_run, _encode = StepRollout.run, Replica.encode_with_error
_learnt: dict[int, Vector] = {}
"""This node's outer gradients, by step."""


async def timed_run(self: StepRollout) -> None:
    began_s = time.monotonic()
    await _run(self)
    reward = fmean(unpack(each).reward for group in self.buffer.ended().values() for each in group)
    figures = {"began_s": began_s, "ended_s": time.monotonic(), "reward": reward}
    journal.note("rollouts", self.step.number, **figures)


def noted_encode(
    self: Replica, fragment: int, step: int, local: Vector, *rest: Any
) -> SparseGradient:
    """`unsent` is the norm of what the payload leaves, over that of all that was learnt here."""
    gradient, base = _encode(self, fragment, step, local, *rest), self.state(fragment)
    assert base
    _learnt[step] = base.anchor - local
    sent = self.open(fragment, gradient.payload)[:]
    journal.note(
        "contribution",
        step,
        num_bytes=len(gradient.payload),
        density=np.count_nonzero(sent) / sent.size,
        unsent=norm(gradient.candidate - sent) / (norm(np.add.reduce([*_learnt.values()])) or 1),
    )
    return gradient


def plan_of(arm: str, times: SyncTimes, payloads: Payloads, *rest: Any) -> RolloutPlan:
    density = DENSE if arm == "dense" else payloads.density
    return replace(plan_waits(times, payloads, *rest), density=density)


if __name__ == "__main__":
    arm, path = sys.argv[1:3]
    os.environ |= {journal.ARM: arm, journal.PATH: path}
    StepRollout.run = timed_run  # type: ignore[method-assign]
    Rollouts.module = "benchmarks.rl.timed_worker"
    if arm == "plain":
        vars(service)["Rules"] = partial(Rules, form="war", threshold=float("inf"))
    elif arm != "ours":
        vars(state)["plan_waits"] = partial(plan_of, arm)
        Replica.encode_with_error = noted_encode  # type: ignore[assignment,method-assign]
    sys.exit(main(sys.argv[7:]))
