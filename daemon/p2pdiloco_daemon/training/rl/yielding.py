"""Makes merges yield to the rollout worker's answers, on a machine that lacks a core for each.

The thread that computes merges pauses while the worker answers an API request. The core's
*allowance* says how long it may pause without delaying a round. With the default threads, only a
machine of one core needs this.

Transfers, disk writes and the learner never pause, because the other members would take that for a
slow link, a silent node or a stalled learner.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace

from p2pdiloco.pacing.pauses import PauseAllowance
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.system.yielding_thread import YieldingThread

RENEW_S = 0.2
"""The interval at which the allowance is renewed. A new round needs no result within 3 s."""


def are_cores_scarce(device: str, threads: int, num_processes: int, num_cores: int) -> bool:
    """Returns whether the processes that train and generate leave no core for merges.

    A process that computes on a GPU keeps one core busy, whatever its `threads`.
    """
    cores_each = threads if device == "cpu" else 1
    return num_processes * cores_each >= num_cores


@dataclass(frozen=True, slots=True)
class Yielding:
    """Pauses `thread` while the worker `is_answering`, within the core's `allowance`."""

    thread: YieldingThread
    is_answering: Callable[[], bool]
    allowance: Callable[[], PauseAllowance | None]

    async def run(self) -> None:
        """Keeps the allowance current. Cancelling it ends any pause, so that the node can leave."""
        loop = asyncio.get_running_loop()
        self.thread.should_yield = self.is_answering
        try:
            while True:
                self.thread.allow(self.allowance(), loop.time())
                await asyncio.sleep(RENEW_S)
        finally:
            self.thread.allow(None, loop.time())

    def add_to(self, rollouts: view.Rollouts) -> view.Rollouts:
        return replace(
            rollouts, is_merge_paused=self.thread.is_paused, merges_paused_s=self.thread.paused_s
        )
