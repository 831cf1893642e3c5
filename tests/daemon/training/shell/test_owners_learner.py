"""Whole nodes on a virtual clock: the owner's node gains and loses learners while it runs."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
from cases import exhaustive
from machines import start
from tiny_run import PERIOD_S, Swarm, TinyTrainer, new_run, play_swarm

from benchmarks.harness.virtual_learner import VirtualLearner
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.protocol.state import Condition


async def train_as_owner(swarm: Swarm, seconds: float) -> None:
    shell = swarm.nodes["own"].shell
    trainer = TinyTrainer(swarm.fragments, "own")
    step_s = PERIOD_S / swarm.spec.sync.inner_steps
    autoscales = swarm.spec.rounds.autoscales
    with shell.learning(), suppress(TimeoutError):
        learner = VirtualLearner(trainer, step_s, shell.strategy.on_learner, autoscales)
        shell.learner = learner
        await asyncio.wait_for(learner.run(), seconds)


@pytest.mark.parametrize("strategy", ["quorum", exhaustive("gossip")])
def test_each_new_learner_contributes_and_the_node_follows_in_between(
    tmp_path: Path, strategy: str
) -> None:
    async def scenario(swarm: Swarm) -> None:
        VirtualSwarm.start(swarm, Member("own", trainer=None))
        start(swarm, "anna", "bob")
        await swarm.train(4)
        owner = swarm.nodes["own"].node
        for seconds in (12.3, 11.1):
            merged = owner.tokens.merged
            await train_as_owner(swarm, seconds)
            before = swarm.versions()
            await swarm.train(6)
            assert owner.tokens.merged > merged and owner.tokens.adds_up
            assert owner.condition is Condition.FOLLOWING
            assert all(old < new for old, new in zip(before, swarm.versions(), strict=True))

    play_swarm(tmp_path, scenario, new_run(sync={"strategy": strategy}))
