"""Starts the nodes of an owner, who is called `own`, and of friends, in a virtual swarm."""

import asyncio
from dataclasses import replace

from tiny_run import PERIOD_S, Swarm, TinyTrainer

from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

NEVER_S = 1e6


def start(swarm: Swarm, *names: str, loading_s: float = 0.0) -> None:
    for name in names:

        def place(shell: NodeShell, name: str = name) -> None:
            state, donors = shell.node.state, (swarm.peer("own"),) * (name != "own")
            state.config = replace(state.config, genesis_donors=donors)

        trainer = TinyTrainer(swarm.fragments, name)
        step_s, invite = PERIOD_S / swarm.spec.sync.inner_steps, name.removesuffix("-2")
        member = Member(
            name, trainer, step_s, place, invite=invite, loading_s=loading_s, is_owner=name == "own"
        )
        VirtualSwarm.start(swarm, member)


async def finished(swarm: Swarm, *names: str) -> None:
    await swarm.train(1)
    async with asyncio.timeout(300):
        for name in names:
            await swarm.nodes[name].shell.finished.wait()
    await swarm.train(3)
