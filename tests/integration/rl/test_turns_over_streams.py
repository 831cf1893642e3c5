"""Turns between two real hosts: the websocket goes over a libp2p stream like everything else."""

import asyncio

import pytest
from two_hosts import two_hosts

from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, Load, TurnId
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, new_application
from p2pdiloco_daemon.network.client import Unreachable
from p2pdiloco_daemon.training.rl.dispatch.client import RemoteWorker, worker_client
from p2pdiloco_daemon.training.rl.dispatch.routes import RolloutRoutes
from p2pdiloco_daemon.training.rl.worker.interface import Played, WorkerLoad

pytestmark = [pytest.mark.loopback, pytest.mark.timeout(600)]

HISTORY = bytes(range(256)) * 1000
NUM_TURNS = 40
"""More than the streams that a peer is served at once."""


class Worker:
    """Answers a turn with its history once all are there; those of step 6 never."""

    is_ready = True
    num_unsent = 0

    def __init__(self) -> None:
        self._all_asked = asyncio.Event()
        self._num_asked = 0
        self.hangs, self.withdrawn = asyncio.Event(), asyncio.Event()

    async def load(self) -> WorkerLoad:
        load = Load(num_rows=1, cache_tokens=1, prefill_tokens_per_s=1.0, token_s=((1, 0.5),))
        return WorkerLoad(5, load)

    async def play(self, turn: TurnId, history: bytes, *, dispatched: bool = True) -> Played:
        self._num_asked += 1
        if self._num_asked == NUM_TURNS:
            self._all_asked.set()
        if turn.step == 6:
            await self._never()
        await self._all_asked.wait()
        held = Held(TurnId(turn.step, turn.trajectory, turn.turn + 1), Holding.READY, 9)
        return Played(held, 0, history)

    async def _never(self) -> None:
        self.hangs.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.withdrawn.set()


def test_many_turns_go_over_one_stream_and_end_with_it() -> None:
    async def run() -> None:
        async with asyncio.timeout(400), two_hosts() as (serving, asking):
            worker, app, peer = Worker(), new_application(1 << 16), serving.peer_id
            routes = RolloutRoutes(lambda: worker, Traffic(), lambda: asking.peer_id)
            routes.add_to(app)
            async with serving.serving(app):
                async with worker_client(asking.session(), Traffic()) as client:
                    remote = RemoteWorker(client, peer)
                    assert (await remote.load()).version == 5
                    async with asyncio.TaskGroup() as tasks:
                        plays = [
                            tasks.create_task(remote.play(TurnId(5, i, 0), HISTORY))
                            for i in range(NUM_TURNS)
                        ]
                    assert all(play.result().episode == HISTORY for play in plays)
                    last = asyncio.create_task(remote.play(TurnId(6, 0, 0), b""))
                    await worker.hangs.wait()
                await worker.withdrawn.wait()
                with pytest.raises(Unreachable):
                    await last

    asyncio.run(run())
