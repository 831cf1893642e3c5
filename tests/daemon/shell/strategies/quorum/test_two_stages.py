"""Adaptive rounds through the real shell and storage."""

from pathlib import Path

from tiny_run import A, B, C, Swarm, old_run, play_swarm

from p2pdiloco.spec import LimitsSpec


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
    play_swarm(tmp_path, scenario, old_run(adaptive=True).model_copy(update={"limits": limits}))


def test_a_late_joiner_takes_up_the_schedule_where_the_run_is(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(40)
        swarm.start(C, has_genesis=False)
        await swarm.train(5)
        trainer = swarm.nodes[C].learner.trainer
        assert trainer.num_steps < 10 < 45 < trainer.progress

    play_swarm(tmp_path, scenario, old_run(adaptive=True))
