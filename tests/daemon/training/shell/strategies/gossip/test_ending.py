"""Real shells that gossip end with one model, in memory and on disk."""

from pathlib import Path

import pytest
from tiny_run import A, B, C, Swarm, fixed_run, play_swarm

from benchmarks.harness.drifting_trainer import TOKENS_PER_STEP
from p2pdiloco.protocol.ending import is_confirmed
from p2pdiloco.protocol.state import Condition


@pytest.mark.parametrize("strategy", ["gossip", "factored"])
def test_all_end_with_the_same_model_and_keep_it_after_a_restart(
    tmp_path: Path, strategy: str
) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B, C)
        await swarm.train(45.0)
        nodes = list(swarm.nodes.values())
        assert {living.node.condition for living in nodes} == {Condition.FINISHED}
        assert all(living.node.state.ledger.totals().adds_up for living in nodes)
        final = nodes[0].digests
        assert [living.digests for living in nodes] == [final] * 3 and min(swarm.versions()) > 1
        await swarm.kill(A, B, C)
        for peer in (A, B, C):
            swarm.start(peer)
            await swarm.train(1.0)
            assert swarm.nodes[peer].digests == final and is_confirmed(swarm.nodes[peer].node.state)
            await swarm.kill(peer)

    play_swarm(tmp_path, scenario, fixed_run(100 * TOKENS_PER_STEP, strategy=strategy))
