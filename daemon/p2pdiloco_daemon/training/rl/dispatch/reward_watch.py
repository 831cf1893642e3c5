"""Takes a node out of the run for a while when the reward keeps failing on it.

`tasks/rl/outages.py` has the rule. Only the trajectories that this node plays itself count against
it, and not those that it checks, whose answers a peer could choose.
"""

import asyncio
import random

from p2pdiloco.tasks.rl.dispatch.turns import Step
from p2pdiloco.tasks.rl.outages import Outage, Tries
from p2pdiloco_daemon.training.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.training.rl.worker.messages import TurnPlayed
from p2pdiloco_daemon.training.rl.worker.worker import RolloutEvent

DRAWS_MAX = 1 << 16
"""A further draw has a random number below this, so that dispatchers do not repeat each other's."""


class RewardWatch:
    """Follows the outcomes of this node's worker and dispatcher."""

    def __init__(self, swarm: SwarmView, num_groups: int, group_size: int) -> None:
        self._swarm = swarm
        self._tries = Tries(num_groups, group_size)
        self._failed_version: int | None = None
        """The last version whose first draw is not worth repeating."""

    @property
    def outage(self) -> Outage | None:
        return self._tries.outage

    @property
    def is_pausing(self) -> bool:
        return self._tries.is_pausing(asyncio.get_running_loop().time())

    def next_draw(self, version: int) -> int:
        """Returns the draw to roll out. After a failure it is a new one, since the tasks may be at
        fault."""
        return random.randrange(1, DRAWS_MAX) if version == self._failed_version else 0

    def on_worker(self, event: RolloutEvent) -> None:
        if isinstance(event, TurnPlayed) and event.failure:
            self._failed(event.failure, 1)
        elif isinstance(event, TurnPlayed) and event.has_ended:
            self.rewarded()

    def rewarded(self) -> None:
        self._tries.rewarded()

    def draw_failed(self, step: Step) -> None:
        """Takes a draw without any reward. The workers have counted it, if it has reached them."""
        self._failed_version = step.number
        if step.why_unplayable:
            self._failed(step.why_unplayable, step.num_trajectories)
        if pause_s := self._tries.draw_failed():
            self._swarm.step_aside("the steps that it dispatches bring no reward", pause_s)

    def _failed(self, reason: str, num_trajectories: int) -> None:
        pause_s = self._tries.failed(reason, num_trajectories, asyncio.get_running_loop().time())
        if pause_s:
            self._failed_version = self._swarm.version
            self._swarm.step_aside("the reward keeps failing here", pause_s)
