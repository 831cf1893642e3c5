"""Adaptive rounds through the real shell and storage."""

from pathlib import Path

from memory_swarm import A, B, C, Swarm, play_swarm

from p2pdiloco.pacing.adaptive import Payloads

ADAPTIVE = {"adaptive": Payloads(num_values=51, density=None), "follows_progress": True}


def test_two_stages_train_one_model_and_account_for_every_token(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(*"abcdef")
        await swarm.train(50)
        await swarm.settle()
        nodes = list(swarm.nodes.values())
        chains = [register.chain for register in nodes[0].node.state.registers]
        assert all((len(c.head.groups), c.head.num_members) == (3, 6) for c in chains)
        assert all(node.digests == nodes[0].digests and node.distance < 0.2 for node in nodes)
        merged = sum(node.node.state.ledger.totals().merged for node in nodes)
        assert merged == sum(chain.tokens_total for chain in chains)

    play_swarm(tmp_path, scenario, contributors_max=3, **ADAPTIVE)


def test_a_late_joiner_takes_up_the_schedule_where_the_run_is(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(40)
        swarm.start(C)
        await swarm.train(5)
        assert swarm.nodes[C].learner.steps_total < 10 < 45 < swarm.nodes[C].learner.progress

    play_swarm(tmp_path, scenario, **ADAPTIVE)
