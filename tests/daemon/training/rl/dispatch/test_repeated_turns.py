"""Rounding may change a turn that is generated twice, and the first result counts."""

import asyncio
import random
from dataclasses import dataclass, field, replace

from rollout_swarm import ANNA, CLEO, NUM_TRAJECTORIES, Worker, World, rollout_config, swarm

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.checks import resume
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, TurnId
from p2pdiloco.tasks.rl.episodes import pack, unpack
from p2pdiloco_daemon.training.rl.worker.interface import Played


@dataclass
class Rounding(Worker):
    """Never answers the same twice."""

    rng: random.Random = field(default_factory=lambda: random.Random(0))
    histories: dict[int, bytes] = field(default_factory=dict)

    async def play(self, turn: TurnId, history: bytes, *, dispatched: bool = True) -> Played:
        await asyncio.sleep(self.turn_s)
        if turn.turn and not history:
            history = self.histories[turn.trajectory]
        played = self._answer(turn, history)
        kept = self._answer(turn, history) if self.manner == "asked twice" else played
        is_ready = kept.held.holding is Holding.READY
        self.histories[turn.trajectory] = kept.episode if is_ready else played.episode
        self.played[turn] += 1
        return played

    def _answer(self, turn: TurnId, history: bytes) -> Played:
        rules = rollout_config(turn.step)
        talk = resume(unpack(history), rules) if history else rules.conversation(turn.trajectory)
        talk.answered([Token(self.rng.choice(b"0123456789"), -1.0, turn.step)])
        if (ended := talk.episode) is None:
            held = Held(replace(turn, turn=turn.turn + 1), Holding.READY, len(talk.tokens))
            return Played(held, 0, pack(talk.so_far()))
        return Played(Held(turn, Holding.ENDED, len(ended.tokens)), 0, pack(ended))


def test_a_worker_that_holds_another_history_is_sent_the_right_one() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            for name, node in world.nodes.items():
                node.worker = Rounding(manner="asked twice" if name == CLEO else "honest")
            await world.until_version(1)
            assert max(world.nodes[CLEO].worker.played.values()) == 2
            assert world.learnt(0) == list(range(NUM_TRAJECTORIES))
            assert not world.nodes[ANNA].notes

    run_virtual(script())
