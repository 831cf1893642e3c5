"""A joining member derives an untrained adapter, and fetches a snapshot only if it has to."""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tiny_run import PERIOD_S, TinyTrainer

from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.seeded_adapter import seeded_anchor
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import AdapterSpec, GenesisSpec, Manifest, ModelSpec, RunSpec, TensorLayout

TENSORS = tuple(
    TensorLayout(name=f"layers.{i}.lora_{half}.default.weight", shape=(32, 32))
    for i in range(4)
    for half in "AB"
)


def swarm_of(directory: Path, is_seeded: bool = True, **tables: Any) -> VirtualSwarm:
    tables = {"model": ModelSpec(checkpoint="b")} | tables
    draft = with_defaults(RunSpec(name="a", adapter=AdapterSpec(), **tables))
    digests = ("0" * 64,) * draft.sync.num_fragments
    layout = GenesisSpec(
        num_parameters=8 * 32 * 32,
        tensors=TENSORS,
        state_digests=digests,
        manifest=Manifest(task="text"),
    )
    spec = draft.with_genesis(layout)
    source = spec if is_seeded else spec.model_copy(update={"seed": spec.seed + 1})
    return VirtualSwarm(directory, spec, [seeded_anchor(source, p) for p in fragments_of(spec)])


def member(swarm: VirtualSwarm, name: str, **options: Any) -> Member:
    trainer = TinyTrainer(fragments_of(swarm.spec), name)
    return Member(
        name, trainer, PERIOD_S / swarm.spec.sync.inner_steps, uplink_mbit_s=20, **options
    )


def chunks_at_start(swarm: VirtualSwarm) -> int:
    """Returns the chunks of snapshots that a friend fetches before anybody has trained."""

    async def scenario() -> None:
        swarm.start(member(swarm, "owner", loading_s=60))
        swarm.start(member(swarm, "friend", loading_s=60, has_genesis=False))
        await swarm.train(20)
        assert swarm.digests("friend") == swarm.spec.genesis.state_digests

    swarm.play(scenario)
    return swarm.network.state_chunks[swarm.peer("friend")]


def chunks_later(swarm: VirtualSwarm, **options: Any) -> int:
    """Returns those that a friend fetches once the donors have snapshots of a trained adapter."""

    async def scenario() -> None:
        swarm.start(member(swarm, "owner", **options), member(swarm, "early", **options))
        await swarm.train(1)
        storage = swarm.shells["owner"].storage
        async with asyncio.timeout(300):
            while not all(storage.snapshots(p.index)[0].version for p in storage.replica.fragments):
                await swarm.train(1)
            # A snapshot of the newest merge is not credible yet, so the friend comes after another.
            newest = max(swarm.versions())
            while min(swarm.versions()) <= newest:
                await swarm.train(1)
        swarm.start(member(swarm, "friend", has_genesis=False))
        await swarm.train(5)
        await swarm.settle(10)
        assert swarm.digests("friend") == swarm.digests("owner")

    swarm.play(scenario)
    return swarm.network.state_chunks[swarm.peer("friend")]


@pytest.mark.parametrize("strategy", ["quorum", "diloco", "gossip", "factored"])
def test_a_friend_fetches_no_untrained_adapter(tmp_path: Path, strategy: str) -> None:
    sync = {"strategy": strategy, "num_fragments": 1 if strategy == "diloco" else 2}
    assert chunks_at_start(swarm_of(tmp_path, sync=sync)) == 0


def test_a_late_friend_replays_the_merges_on_the_derived_adapter(tmp_path: Path) -> None:
    assert chunks_later(swarm_of(tmp_path)) == 0


@pytest.mark.exhaustive
def test_a_late_friend_fetches_snapshots_that_are_smaller_than_the_merges(tmp_path: Path) -> None:
    swarm = swarm_of(tmp_path, sync={"wire": "float32"})
    assert chunks_later(swarm) == swarm.spec.sync.num_fragments


@pytest.mark.exhaustive
def test_no_replay_is_begun_if_the_donor_has_dropped_the_first_merge(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def drop_first_merge(shell: Any) -> None:
        read_merge = shell.storage.read_merge

        async def read_unless_dropped(fragment: int, version: int, digest: str) -> Any:
            is_dropped = version == 1 and "friend" in swarm.nodes
            return None if is_dropped else await read_merge(fragment, version, digest)

        shell.storage.read_merge = read_unless_dropped

    caplog.set_level(logging.INFO)
    swarm = swarm_of(tmp_path)
    assert chunks_later(swarm, tamper=drop_first_merge) == swarm.spec.sync.num_fragments
    assert "next try" not in caplog.text


@pytest.mark.parametrize("join", [chunks_at_start, chunks_later])
def test_other_first_weights_are_fetched_and_the_member_is_told_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, join: Callable[[VirtualSwarm], int]
) -> None:
    caplog.set_level(logging.INFO)
    swarm = swarm_of(tmp_path, is_seeded=False)
    assert join(swarm) == swarm.spec.sync.num_fragments
    assert caplog.text.count("the seed does not give its first weights") == 1
