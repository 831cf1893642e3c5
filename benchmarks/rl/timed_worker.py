"""The learner of `timed_node`, whose worker drafts as each step's arm says, and notes its passes.

Each step begins with an empty drafter. A shared one would already know the answers, since the arms
of a block generate the same text. A block is thus also the same whether or not others ran before.
"""

import os
import runpy
import time
from collections.abc import Mapping
from dataclasses import replace
from unittest.mock import patch

from torch import Tensor

from benchmarks.rl import agent_environment, journal
from benchmarks.rl.arms import repeat_tasks_within_blocks
from p2pdiloco.models.memory.fit import Device, Fit
from p2pdiloco.rollout.costs import Reliability, Searching
from p2pdiloco.rollout.engine import Engine
from p2pdiloco.rollout.request import Progress, Request
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.training.memory import worker_needs

_plan_worker = worker_needs.plan_worker
_swap = Engine.swap
_submit = Engine.submit
_step = Engine.step


def plan_with_small_cache(
    spec: RunSpec, device: Device, fit: Fit, backend: str, *, has_own_base: bool = False
) -> worker_needs.WorkerPlan:
    plan = _plan_worker(spec, device, fit, backend, has_own_base=has_own_base)
    each_bytes = worker_needs.trajectory_bytes(spec, plan.precision, device.traits)
    cache_bytes = int(os.environ[journal.CACHED]) * each_bytes
    return replace(plan, cache_bytes=cache_bytes, learning_cache_bytes=cache_bytes)


def swap_with_arm(self: Engine, weights: Mapping[str, Tensor], version: int) -> None:
    _swap(self, weights, version)
    self._drafter = SuffixDrafter() if journal.schedule().arm_of(version).drafts else None
    self.reliability = Reliability()
    self._searching = Searching()


def noted_submit(self: Engine, request: Request) -> None:
    _submit(self, request)
    journal.note("turn", self.version, prompted=len(request.prompt))


def timed_step(self: Engine) -> list[Progress]:
    began_s = time.process_time()
    num_drafted = self.num_drafted
    progress = _step(self)
    journal.note(
        "pass",
        self.version,
        at_s=time.monotonic(),
        cpu_s=time.process_time() - began_s,
        generated=sum(len(each.tokens) for each in progress),
        sequences=sum(bool(each.tokens) for each in progress),
        drafted=self.num_drafted - num_drafted,
        reused=sum(each.num_reused for each in progress if each.finish is not None),
    )
    return progress


if __name__ == "__main__":
    repeat_tasks_within_blocks(journal.schedule())
    agent_environment.register()
    patch.object(worker_needs, "plan_worker", plan_with_small_cache).start()
    patch.object(Engine, "swap", swap_with_arm).start()
    patch.object(Engine, "submit", noted_submit).start()
    patch.object(Engine, "step", timed_step).start()
    runpy.run_module("p2pdiloco_daemon.training.learner.child.process", run_name="__main__")
