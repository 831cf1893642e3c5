"""Takes a node out of the run for a while when the reward keeps failing on it.

`Tries` counts the failures, and pauses the node for longer and longer (`tasks/rl/outages.py`). It
applies twice: to the trajectories that this node plays, and to those that it scores as the
dispatcher. Either may work while the other fails.

A *draw* is a set of tasks for a step. A step begins with draw 0, and takes another if that brings
no reward.
"""

import asyncio
import random

from p2pdiloco.tasks.rl.dispatch.turns import Step
from p2pdiloco.tasks.rl.outages import Outage, Tries
from p2pdiloco.tasks.rl.scoring import Scored
from p2pdiloco_daemon.training.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.training.rl.worker.messages import TurnPlayed
from p2pdiloco_daemon.training.rl.worker.worker import RolloutEvent

DRAWS_MAX = 1 << 16
"""A further draw has a random number below this, so that dispatchers do not repeat each other's."""


class RewardWatch:
    """Follows the outcomes of this node's worker and dispatcher."""

    def __init__(self, swarm: SwarmView, num_groups: int, group_size: int) -> None:
        self._swarm = swarm
        self._playing_tries = Tries(num_groups, group_size)
        self._scoring_tries = Tries(num_groups, group_size)
        self._failed_version: int | None = None
        """The last version whose first draw is not worth repeating."""

    @property
    def outage(self) -> Outage | None:
        """The failures that this node reports to the owner's peer, or None.

        Failures to score are reported only during their pause or their step. Only a later success
        would clear them, and this node may not dispatch again for a long time.
        """
        now = asyncio.get_running_loop().time()
        is_current = (
            self._scoring_tries.is_pausing(now) or self._failed_version == self._swarm.version
        )
        return self._playing_tries.outage or (self._scoring_tries.outage if is_current else None)

    @property
    def is_pausing(self) -> bool:
        """Whether this node's worker gets no turns. Failures to score do not pause the worker."""
        return self._playing_tries.is_pausing(asyncio.get_running_loop().time())

    def next_draw(self, version: int) -> int:
        """Returns the draw to roll out. After a failure it is a new one, since the tasks may be at
        fault."""
        return random.randrange(1, DRAWS_MAX) if version == self._failed_version else 0

    def on_worker(self, event: RolloutEvent) -> None:
        if isinstance(event, TurnPlayed) and event.failure:
            self._failed(self._playing_tries, event.failure, 1)
        elif isinstance(event, TurnPlayed) and event.has_ended:
            self.rewarded()

    def on_scored(self, scored: Scored) -> None:
        if scored.has_reward:
            self._scoring_tries.rewarded()
        elif scored.failures:
            self._failed(self._scoring_tries, scored.failures[-1], len(scored.failures))

    def rewarded(self) -> None:
        self._playing_tries.rewarded()

    def draw_failed(self, step: Step) -> None:
        """Records a draw without any reward.

        Its trajectories are counted here only if none could begin. Otherwise `on_worker` and
        `on_scored` have seen their failures.
        """
        self._failed_version = step.number
        if step.why_unplayable:
            self._failed(self._playing_tries, step.why_unplayable, step.num_trajectories)
        if pause_s := self._playing_tries.draw_failed():
            self._swarm.step_aside("the steps that it dispatches bring no reward", pause_s)

    def _failed(self, tries: Tries, reason: str, num_trajectories: int) -> None:
        pause_s = tries.failed(reason, num_trajectories, asyncio.get_running_loop().time())
        if pause_s:
            self._failed_version = self._swarm.version
            self._swarm.step_aside("the reward keeps failing here", pause_s)
