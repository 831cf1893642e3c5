"""Real shells that gossip end with one model, in memory and on disk."""

from functools import partial
from pathlib import Path

import pytest
from memory_swarm import A, B, C, Swarm, play_swarm
from protocol_builders import make_log

from p2pdiloco.node import Node
from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.protocol.state import Condition
from p2pdiloco.strategies.gossip.topology import everybody, hypercube


@pytest.mark.parametrize("mix2", [None, everybody], ids=["gossip", "factored"])
def test_all_end_with_the_same_model_and_keep_it_after_a_restart(tmp_path: Path, mix2) -> None:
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
            assert swarm.nodes[peer].digests == final and swarm.nodes[peer].node.state.is_confirmed
            await swarm.kill(peer)

    plan = GossipPlan(mix1=hypercube, mix2=mix2, seed="test", by_quorum=bool(mix2))
    kind = partial(Node, orders=make_log())
    play_swarm(tmp_path, scenario, gossip=plan, kind=kind, end_tokens=1000, protocol_version=4)
