"""Whole nodes on a virtual clock: one of four members tries to take the run with ten keys.

`tests/network/test_usurper.py` has the cases that need a real learner's score or a real kill.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from tiny_run import PERIOD_S, TARGET, Swarm, TinyTrainer, new_run

from benchmarks.harness.usurper import NUM_KEYS, Usurper
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

HONEST = ("anna", "bert", "cleo")
TOGETHER = 8
"""The merges of each fragment before the attack."""
LENGTH = 3
"""The run ends at this multiple of the tokens that it had before."""
PATIENCE_S = 600.0
"""A wait fails after so much virtual time, because heartbeats would keep it going for ever."""


def loss_of(anchors: Sequence[Vector]) -> float:
    """Returns 5.5 for an untrained model, and 1.5 for a perfect one."""
    return 1.5 + float(np.mean((np.concatenate(anchors) - TARGET) ** 2))


async def held_out_score(anchors: Sequence[Vector]) -> HeldOutScore:
    return HeldOutScore(loss_of(anchors))


class Run(Swarm):
    """Dora is a `Usurper`, and "first" is the bootstrap peer."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, new_run())
        self._switch = directory / "attack"
        self._losses: list[float] = []
        """The losses that the bootstrap peer's model has had."""

    def join(self, *names: str) -> None:
        step_s = PERIOD_S / self.spec.sync.inner_steps
        for name in names:
            trainer = None if name == "first" else TinyTrainer(self.fragments, name)
            VirtualSwarm.start(self, Member(name, trainer, step_s, partial(self._equip, name)))

    async def gather(self) -> None:
        """Lets all train together, and then gives the run an end."""
        self.join("first", *HONEST, "dora")
        await self.until(lambda: min(self.versions()) >= TOGETHER)
        self.end_tokens = LENGTH * self.tokens_of("first")
        order = self.order_log().issue(Amendment(end_tokens=self.end_tokens), 0, self.owner.sign)
        self.shells["first"].take_orders([order])
        await self.until(lambda: all(each.node.state.end_tokens for each in self.nodes.values()))

    async def leave(self, *names: str) -> None:
        for name in names:
            await self.shells[name].leave(timeout_s=5.0)
            self.shells[name].save()
            await self.nodes[name].storage.written()
            await self.kill(name)

    def attack(self, attack: str) -> None:
        self._true_tokens = self.nodes["dora"].node.tokens.merged
        self._switch.write_text(attack)

    def tokens_of(self, name: str) -> int:
        return self.nodes[name].node.strategy.tokens_merged

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while True:
                await self.train(0.5)
                self._losses.append(loss_of(self.anchors("first")))
                if condition():
                    return

    async def judge_end(self) -> None:
        """Counts none of the tokens that Dora has had merged since it began to attack."""
        names = (*HONEST, "first")
        await self.until(lambda: all(self.shells[name].finished.is_set() for name in names))
        assert len({self.digests(name) for name in names}) == 1
        ledgers = [self.nodes[name].node.tokens for name in HONEST]
        assert all(ledger.adds_up for ledger in ledgers)
        trained = self._true_tokens + sum(ledger.merged for ledger in ledgers)
        assert trained / len(self.fragments) / self.end_tokens >= 0.95
        assert self.nodes["first"].node.ending.is_final
        assert loss_of(self.anchors("first")) <= 1.1 * min(self._losses) < 4
        for name in names:
            assert self.nodes[name].node.state.faulty.keys().isdisjoint(map(self.peer, names))

    def _equip(self, name: str, shell: NodeShell) -> None:
        shell.held_out_loss = held_out_score
        if name != "first":
            state = shell.node.state
            state.config = replace(state.config, genesis_donors=(self.peer("first"),))
        if name == "dora":
            usurper = Usurper(shell, self._switch)
            # Random keys would give each run of the test another history.
            usurper._keys = [self.identity(f"key {number}") for number in range(1, NUM_KEYS)]


@pytest.mark.exhaustive
def test_a_heavier_ruined_lineage_from_behind_a_partition_is_not_taken(tmp_path: Path) -> None:
    run = Run(tmp_path)

    async def scenario() -> None:
        await run.gather()
        run.network.hung.add(run.peer("dora"))
        run.attack("builds a heavier lineage")
        await run.until(lambda: run.tokens_of("dora") > 1.2 * run.tokens_of("first"))
        assert loss_of(run.anchors("dora")) > 1.1 * loss_of(run.anchors("first"))
        run.network.hung.clear()
        await run.judge_end()

    run.play(scenario)


@pytest.mark.exhaustive
def test_claimed_tokens_do_not_end_the_run(tmp_path: Path) -> None:
    run = Run(tmp_path)

    async def scenario() -> None:
        await run.gather()
        await run.leave(*HONEST)
        run.attack("claims the run's end")
        await run.until(lambda: run.tokens_of("dora") >= run.end_tokens)
        run.join(*HONEST)
        await run.judge_end()

    run.play(scenario)
