"""The real learner process, slowed to a pace at which two cores serve five daemons."""

import sys
import time
from contextlib import AbstractContextManager
from unittest.mock import patch

from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.local_model import StepResult
from p2pdiloco_daemon.training.learner.child import process
from p2pdiloco_daemon.training.learner.supervision.learner import Learner

TOKENS_PER_S = 128


def as_learner() -> AbstractContextManager[object]:
    """Makes the nodes that are forked meanwhile start this module."""
    return patch.object(Learner, "module", "benchmarks.harness.network.homes_learner")


def main(control_fd: int, memory_fd: int, threads_fd: int) -> None:
    step = InnerLoop.step

    def paced_step(self: InnerLoop) -> StepResult:
        started, result = time.monotonic(), step(self)
        time.sleep(max(0.0, started + result.tokens / TOKENS_PER_S - time.monotonic()))
        return result

    with patch.object(InnerLoop, "step", paced_step):
        process.main(control_fd, memory_fd, threads_fd)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
