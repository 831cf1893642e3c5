"""A node that notes when the rollouts that it dispatches begin and end.

    python -m benchmarks.rl.timed_node ours|plain JOURNAL PYTHON -P -m p2pdiloco_daemon.cli.main ...

A plain one drafts nothing, and places a trajectory on the worker with the fewest, where it stays.
It waits for no worker, so the first that reports gets up to 128.
"""

import os
import sys
import time
from functools import partial

from benchmarks.rl import journal
from p2pdiloco.tasks.rl.dispatch.placement import Rules
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.rl.dispatch import service
from p2pdiloco_daemon.rl.dispatch.step_rollout import StepRollout
from p2pdiloco_daemon.rl.worker.worker import Rollouts

_run = StepRollout.run


async def timed_run(self: StepRollout) -> None:
    began_s = time.monotonic()
    await _run(self)
    journal.note("rollouts", self.step.number, began_s=began_s, ended_s=time.monotonic())


if __name__ == "__main__":
    arm, path = sys.argv[1:3]
    os.environ |= {journal.ARM: arm, journal.PATH: path}
    StepRollout.run = timed_run  # type: ignore[method-assign]
    Rollouts.module = "benchmarks.rl.timed_worker"
    if arm == "plain":
        vars(service)["Rules"] = partial(Rules, form="war", threshold=float("inf"))
    sys.exit(main(sys.argv[7:]))
