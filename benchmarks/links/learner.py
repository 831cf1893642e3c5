"""The learner process of a measured node: it waits for the clock to start, and keeps a pace.

Like the baselines, it runs at normal priority.
"""

import sys
from functools import cache, partial
from unittest.mock import patch

from benchmarks.harness.paced_learner import PacedTrainer, run_learner
from benchmarks.links.probe import Probe
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco_daemon.training.learner.child import process
from p2pdiloco_daemon.training.learner.child.loop import LearnerProcess


def main(control_fd: int, memory_fd: int, threads_fd: int) -> None:
    probe = Probe.inherited()
    trainer = InnerLoop if probe.trains else PacedTrainer
    step, timed_step, wait_once = trainer.step, LearnerProcess._step, cache(probe.wait_for_start)

    def step_after_start(self: LearnerProcess) -> None:
        wait_once()
        timed_step(self)

    with (
        patch.object(trainer, "step", lambda self: probe.paced(partial(step, self))),
        patch.object(LearnerProcess, "_step", step_after_start),
        patch.object(process, "work_in_background", lambda: None),
    ):
        if probe.trains:
            process.main(control_fd, memory_fd, threads_fd)
        else:
            run_learner(control_fd, memory_fd, step_s=0.0)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
