"""Charges a node's worker thread on the virtual clock, by the model of `planning.merge_work`."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from unittest.mock import patch

from p2pdiloco.planning.cpu_budget import COSTS_NS, MergeWork, Stage, Terms
from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

STAGE_OF_JOB = {
    "encode_with_error": Stage.ENCODE,
    "encode_outer_gradient": Stage.ENCODE,
    "check_contribution": Stage.CHECK,
    "size_findings": Stage.SCREEN,
    "make_merge": Stage.MERGE,
    "make_aggregate": Stage.MERGE,
    "follow": Stage.FOLLOW,
    "cosine": Stage.COMPARE,
    "audit": Stage.AUDIT,
}
"""The functions that `NodeStorage.compute` runs once in each stage. The others take no time."""


class VirtualWorker:
    """Makes the jobs of a node take their time, one after the other.

    A job has the size of a mean fragment times `payload_scale`, the planned density, and all ready
    members as its contributors. The thread has a core to itself, as beside a GPU.
    """

    def __init__(self, shell: NodeShell, payload_scale: float, spec_density: float) -> None:
        storage = shell.storage
        fragments = storage.replica.fragments
        self._state = shell.node.state
        self._num_values = payload_scale * sum(each.size for each in fragments) / len(fragments)
        self._spec_density = spec_density if storage.replica.is_sparse else DENSE
        self._busy_until = 0.0
        self._compute_at_once = storage.compute
        vars(storage)["compute"] = self._compute

    def queue(self, *stages: Stage) -> float:
        """Queues these stages, and returns the time at which they will be done."""
        state = self._state
        planned = state.plan and (state.plan.usual_density or state.plan.density)
        num_ready = max(1, len(state.ready_peers) + state.is_ready)
        work = MergeWork(self._num_values, planned or self._spec_density, num_ready)
        start = max(self._busy_until, asyncio.get_running_loop().time())
        self._busy_until = start + work.time_s(*stages)
        return self._busy_until

    async def _compute[**P, T](self, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        stage = STAGE_OF_JOB.get(call.__name__)
        if stage is Stage.ENCODE:
            self.queue(Stage.SNAPSHOT)
        done_at = self.queue(stage) if stage else self.queue()
        wait_s = done_at - asyncio.get_running_loop().time()
        if wait_s > 0:
            await asyncio.sleep(wait_s)
        return await self._compute_at_once(call, *args, **kwargs)


def free_merges() -> AbstractContextManager[object]:
    """Returns a context in which merges cost nothing, on the clock and in the plan alike."""
    return patch.dict(COSTS_NS, dict.fromkeys(Stage, Terms(0, 0, 0)))
