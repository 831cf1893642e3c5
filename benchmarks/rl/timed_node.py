"""A node that places turns as each step's arm says, and notes when the rollouts begin and end.

    python -m benchmarks.rl.timed_node JOURNAL CACHED ARMS,FIRST_BLOCK PYTHON -P -m MODULE ...

Its worker's cache holds CACHED trajectories of the greatest length.
"""

import asyncio
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from unittest.mock import patch

from benchmarks.harness.daemons import PATIENCE_S
from benchmarks.harness.placement.world import BASELINE, POLICIES
from benchmarks.rl import agent_environment, journal
from benchmarks.rl.arms import repeat_tasks_within_blocks
from benchmarks.rl.two_nodes import NODES
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.placement import INSTALL_WAIT_S_MAX
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.training.learner.supervision.learner import Learner
from p2pdiloco_daemon.training.rl.dispatch.step_rollout import POLL_S, StepRollout
from p2pdiloco_daemon.training.rl.worker.interface import WorkerLoad
from p2pdiloco_daemon.training.shell.interface import Expected

_run = StepRollout.run


async def timed_run(self: StepRollout, loads: Mapping[PeerId, WorkerLoad]) -> None:
    step = self.step.number
    if step == 0:
        loads = await _loads_of_all_workers(self)
    # Short steps would give a slow install so little time that one worker got the whole step.
    self._rules = replace(self._rules, install_wait_s=INSTALL_WAIT_S_MAX)
    if not journal.schedule().arm_of(step).places:
        sticky = POLICIES[BASELINE]
        # Its turns queue at the workers, and must not be withdrawn as overdue for that.
        self._rules = replace(
            self._rules, form=sticky.form, threshold=sticky.threshold, turn_s_min=sticky.turn_s_min
        )
    began_s = time.monotonic()
    await _run(self, loads)
    journal.note("rollouts", step, began_s=began_s, ended_s=time.monotonic())


async def _loads_of_all_workers(rollout: StepRollout) -> dict[PeerId, WorkerLoad]:
    """Waits for them. The first arm would otherwise begin while a worker or a learner loads."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            loads = {}
            for worker in rollout._swarm.workers():
                with suppress(*Expected):
                    loads[worker] = await rollout._worker_of(worker).load()
            if len(loads) == len(rollout._swarm.learners()) == len(NODES):
                return loads
            await asyncio.sleep(POLL_S)


if __name__ == "__main__":
    os.environ[journal.PATH] = sys.argv[1]
    os.environ[journal.CACHED] = sys.argv[2]
    os.environ[journal.SCHEDULE] = sys.argv[3]
    repeat_tasks_within_blocks(journal.schedule())
    agent_environment.register()
    patch.object(StepRollout, "run", timed_run).start()
    patch.object(Learner, "module", "benchmarks.rl.timed_worker").start()
    sys.exit(main(sys.argv[8:]))
