"""Adaptive rounds through the real shell and storage."""

from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from tiny_run import A, B, C, Swarm, fixed_run, play_swarm

from benchmarks.harness.drifting_trainer import SCALED_RUN, drifting_swarm, member
from p2pdiloco.planning import scaling
from p2pdiloco.spec import LimitsSpec


@pytest.mark.exhaustive
def test_two_stages_train_one_model_and_account_for_every_token(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(*"abcdef")
        await swarm.train(50)
        await swarm.settle()
        nodes = list(swarm.nodes.values())
        chains = [register.chain for register in nodes[0].node.state.registers]
        assert all((len(c.head.groups), c.head.num_members) == (3, 6) for c in chains)
        assert all(node.digests == nodes[0].digests for node in nodes)
        assert swarm.distance("a") < 0.2
        merged = sum(node.node.state.ledger.totals().merged for node in nodes)
        assert merged == sum(chain.tokens_total for chain in chains)

    limits = LimitsSpec(max_contributors=3)
    play_swarm(tmp_path, scenario, fixed_run(adaptive=True).model_copy(update={"limits": limits}))


def test_two_stages_are_scaled_by_members_and_not_by_groups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    factors = ("outer_factor", "lookahead_factor", "keep_factor")
    spies = {name: Mock(wraps=getattr(scaling, name)) for name in factors}
    for name, spy in spies.items():
        monkeypatch.setattr(scaling, name, spy)
    swarm = drifting_swarm(tmp_path, **SCALED_RUN, limits=LimitsSpec(max_contributors=3))

    async def scenario() -> None:
        swarm.start(*(member(swarm, name) for name in "abcdef"))
        await swarm.train(12)
        await swarm.settle()
        assert all(np.array_equal(swarm.anchors(name), swarm.anchors("a")) for name in "bcdef")
        for node in swarm.nodes.values():
            state = node.shell.node.state
            assert round(state.plan.effective_members) == 6
            assert all(each.chain.head.num_members == 6 for each in state.registers)

    swarm.play(scenario)
    for spy in spies.values():
        assert round(spy.call_args.args[0]) == 6


def test_a_late_joiner_takes_up_the_schedule_where_the_run_is(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(40)
        swarm.start(C, has_genesis=False)
        await swarm.train(5)
        trainer = swarm.nodes[C].learner.trainer
        assert trainer.num_steps < 10 < 45 < trainer.progress

    play_swarm(tmp_path, scenario, fixed_run(adaptive=True))
