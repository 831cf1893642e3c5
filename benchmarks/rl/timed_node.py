"""A node that logs when the rollouts that it dispatches begin and end.

    python -m benchmarks.rl.timed_node ours|plain PYTHON -P -m p2pdiloco_daemon.cli.main join ...

A plain one drafts nothing, and places a trajectory on the worker with the fewest, where it stays.
"""

import re
import sys
import time
from functools import partial

from p2pdiloco.tasks.rl.dispatch.placement import Rules
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.rl.dispatch import service
from p2pdiloco_daemon.rl.dispatch.step_rollout import StepRollout
from p2pdiloco_daemon.rl.worker.worker import Rollouts

_run = StepRollout.run


async def timed_run(self: StepRollout) -> None:
    began_s, step = time.monotonic(), self.step.number
    await _run(self)
    print(f"rollouts of step {step} from {began_s} to {time.monotonic()}", flush=True)


def spans_in(log: str) -> dict[int, tuple[float, float]]:
    """Returns the seconds at which each step's rollouts began and ended, on the machine's clock."""
    found = re.findall(r"rollouts of step (\d+) from (\S+) to (\S+)", log)
    return {int(step): (float(began_s), float(ended_s)) for step, began_s, ended_s in found}


if __name__ == "__main__":
    StepRollout.run = timed_run  # type: ignore[method-assign]
    if sys.argv[1] == "plain":
        Rollouts.module = "benchmarks.rl.undrafted_worker"
        vars(service)["Rules"] = partial(Rules, form="war", threshold=float("inf"))
    sys.exit(main(sys.argv[6:]))
