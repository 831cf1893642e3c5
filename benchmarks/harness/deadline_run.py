"""Keeps the deadline of `train --until` in a virtual swarm, with the daemon's own keeper.

The evaluation and the export only take their time, which the keeper knows beforehand.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER
from benchmarks.harness.virtual_swarm import VirtualSwarm
from p2pdiloco.limits.times import Deadline
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.duration import EXPORT_LOADS
from p2pdiloco.protocol.deadline import MoveEnd
from p2pdiloco.protocol.signed.orders import OrderBody, Start
from p2pdiloco.simulation.world import EPOCH_S
from p2pdiloco_daemon.owner.bootstrap_peer.deadline_keeper import DeadlineKeeper
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import TimeLimit
from p2pdiloco_daemon.owner.preflight.forecast import WorkForecast
from p2pdiloco_daemon.system.waiting import in_background, is_set_within


@dataclass
class VirtualOwner:
    """The owner of a swarm whose deadline is `due_s` after the start of the virtual clock."""

    nodes: VirtualSwarm
    due_s: float
    result_s: float
    export_s: float
    moves: dict[int, int | None] = field(default_factory=dict)
    evaluated_s: float = 0.0
    skipped: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the keeper has cut the evaluation short."""

    def __post_init__(self) -> None:
        self.log = self.nodes.order_log()

    async def export(self) -> float:
        """Keeps the deadline at the running bootstrap peer, and returns when the export ends."""
        now = asyncio.get_running_loop().time
        await self.nodes.train(1.0)
        shell = self.nodes.shells[BOOTSTRAP_PEER]
        shell.held_out_loss = _no_loss
        deadline = Deadline(text="", set_at=EPOCH_S, due_at=EPOCH_S + self.due_s)
        limit = TimeLimit(deadline, WorkForecast.of_loading(self.export_s / EXPORT_LOADS).alone)
        keeper = DeadlineKeeper(limit, self.nodes.spec, shell, self, self)
        async with in_background(keeper.run(), "deadline"), asyncio.timeout(2 * self.due_s):
            await shell.finished.wait()
            began_at = now()
            await is_set_within(self.skipped, self.result_s)
            self.evaluated_s = round(now() - began_at)
        await asyncio.sleep(self.export_s)
        return now()

    async def save(self) -> None:
        """Saves nothing, since this run has no directory for its orders."""

    async def give(self, order: Start | MoveEnd) -> bool:
        shell = self.nodes.shells[BOOTSTRAP_PEER]
        body: OrderBody
        if isinstance(order, MoveEnd):
            self.moves[self.log.next_number] = order.tokens
            body = replace(self.log.amendment, end_tokens=order.tokens)
        else:
            body = order
        shell.take_orders([self.log.issue(body, shell.wall_clock(), self.nodes.owner.sign)])
        return True

    def expected_result_s(self) -> float:
        return self.result_s

    def skip_evaluation(self) -> None:
        self.skipped.set()


async def _no_loss(anchors: Sequence[Vector]) -> None:
    """Answers a check of unwitnessed work as the virtual learners do."""
