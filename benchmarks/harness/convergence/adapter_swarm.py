"""Plays an `AdapterCell` on the virtual clock, with real trainers, up to its final model."""

import asyncio
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.harness.convergence.adapter_cell import AWAY_SHARE, BATCH_SIZE, STEP_S, AdapterCell
from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER, SCRATCH, until_the_end
from benchmarks.harness.shared_decoding import shared_decoding
from benchmarks.harness.virtual_network import GOODPUT
from benchmarks.harness.virtual_swarm import SAVE_PERIOD_S, Member, VirtualSwarm
from benchmarks.harness.virtual_worker import free_merges
from p2pdiloco.bandwidth.relay_share import RelayLoad, tightest_share
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec
from p2pdiloco.strategies.quorum import timing
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.workflows.doctor.comparisons import weights_of


def play(
    cell: AdapterCell, spec: RunSpec, trainers: Sequence[InnerLoop], payload_scale: float
) -> tuple[dict[str, Any], list[Vector]]:
    """Runs the cell from the first trainer's weights. Returns its figures and its final model."""
    with swarm_of(cell, spec, trainers, payload_scale) as (nodes, members):

        async def scenario() -> tuple[dict[str, Any], list[Vector]]:
            nodes.start(*members)
            async with asyncio.TaskGroup() as absences:
                for member, share in zip(members, cell.away, strict=False):
                    absences.create_task(_stay_away(nodes, member, share, cell.run_s))
            facts = await until_the_end(nodes, members[0].name, cell.run_s)
            return facts, [each.copy() for each in nodes.anchors(members[0].name)]

        return nodes.play(scenario)


@contextmanager
def swarm_of(
    cell: AdapterCell, spec: RunSpec, trainers: Sequence[InnerLoop], payload_scale: float
) -> Iterator[tuple[VirtualSwarm, list[Member]]]:
    """Yields the cell's swarm, and the members to start in it. The bootstrap peer is the last."""
    members = [_member(cell, spec, i, trainer) for i, trainer in enumerate(trainers)]
    names = [member.name for member in members]
    no_grace = patch.object(timing.AdaptiveTiming, "grace_until", lambda own, *_: own.node.now)
    with (
        tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir=SCRATCH) as directory,
        patch.object(timing, "PULL_BYTES_PER_S_MIN", timing.PULL_BYTES_PER_S_MIN / payload_scale),
        nullcontext() if cell.has_grace else no_grace,
        merges_of(cell),
        shared_decoding(),
    ):
        nodes = VirtualSwarm(Path(directory), spec, weights_of(trainers[0]), spec.seed)
        nodes.save_period_s = SAVE_PERIOD_S if cell.away else cell.run_s
        nodes.charges_merges = True
        nodes.network.payload_scale = payload_scale
        nodes.network.relay = nodes.peer(BOOTSTRAP_PEER) if cell.is_relayed else None
        yield nodes, [*members, _bootstrap_peer(cell, spec, names)]


def merges_of(cell: AdapterCell) -> AbstractContextManager[object]:
    return free_merges() if cell.has_free_merges else nullcontext()


def _member(cell: AdapterCell, spec: RunSpec, index: int, trainer: InnerLoop) -> Member:
    names = [f"m{i}" for i in range(len(cell.speeds))]
    batch_s = STEP_S * cell.slowness / cell.speeds[index]
    step_s = batch_s * spec.inner.step_examples / BATCH_SIZE
    uplink = announced_mbit_s(cell, spec, names, names[index])
    member = Member(names[index], trainer, step_s, uplink_mbit_s=uplink)
    if cell.late:
        member = replace(member, loading_s=cell.late[index] * cell.steps * STEP_S * cell.slowness)
    return replace(member, overhead_s=cell.overhead * batch_s)


async def _stay_away(nodes: VirtualSwarm, member: Member, share: float, run_s: float) -> None:
    """Kills the node, and restarts it. Its learner keeps the moments, as from a checkpoint."""
    trainer = member.trainer
    assert trainer
    await asyncio.sleep(share * run_s)
    await nodes.kill(member.name)
    await asyncio.sleep(AWAY_SHARE * run_s)
    trainer.steps[:] = trainer.tokens[:] = [0] * len(trainer.fragments)
    nodes.start(member)


def _bootstrap_peer(cell: AdapterCell, spec: RunSpec, names: list[str]) -> Member:
    """As a relay it announces its own part, and has its whole uplink for what it passes on."""

    def announce(shell: NodeShell) -> None:
        shell.node.state.uplink_mb_s = (
            GOODPUT * announced_mbit_s(cell, spec, names, BOOTSTRAP_PEER) / 8
        )

    member = Member(BOOTSTRAP_PEER, None, uplink_mbit_s=cell.uplink_mbit_s)
    return replace(member, tamper=announce) if cell.is_relayed else member


def announced_mbit_s(cell: AdapterCell, spec: RunSpec, names: list[str], me: str) -> float:
    """Returns the uplink, or the share of the relay's to which a daemon would hold itself."""
    own = dict(zip(names, cell.uplinks_mbit_s, strict=False)).get(me, cell.uplink_mbit_s)
    if not cell.is_relayed:
        return own
    uplink, others = cell.uplink_mbit_s * 1e6 / 8, {BOOTSTRAP_PEER, *names} - {me}
    load = RelayLoad(uplink=uplink, users=frozenset(names), is_dedicated=False)
    routes = {peer: [] if BOOTSTRAP_PEER in (me, peer) else [BOOTSTRAP_PEER] for peer in others}
    observers = {BOOTSTRAP_PEER} - {me}
    share = tightest_share(me, uplink, {BOOTSTRAP_PEER: load}, routes, observers)
    return min(own, (share.rate if share else uplink) * 8 / 1e6)
