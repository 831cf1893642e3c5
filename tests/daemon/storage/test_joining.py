"""A joiner fetches no more than it needs, and its merges do not wait for its states."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from protocol_builders import Script, head_of, make_node, make_record
from tiny_run import FRAGMENTS, GENESIS, A, B, open_node, open_storage

from benchmarks.harness.virtual_clock import run_virtual
from benchmarks.harness.virtual_network import VirtualNetwork
from p2pdiloco.node import Node
from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.protocol import events, state_fetcher
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco_bootstrap.http import download
from p2pdiloco_daemon.storage.partial_downloads import PartInfo

ADAPTIVE = Payloads(num_values=1000, density=1 / 32)


def joiner(adaptive: Payloads | None) -> Node:
    node = make_node()
    node.state.config = replace(node.state.config, adaptive=adaptive)
    return node


def test_the_zero_momentum_of_version_0_is_not_fetched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(download, "CHUNK_BYTES", 16)
    network = VirtualNetwork()

    async def main() -> None:
        async with open_node(network, tmp_path) as living:
            living.shell.post(events.PeersFound(()))
            await asyncio.sleep(5)
            assert living.digests == [state.digest for state in GENESIS]

    run_virtual(main())
    assert network.state_chunks[A] == sum(-(-(24 + 4 * p.size) // 16) for p in FRAGMENTS)


def test_a_merge_does_not_queue_behind_the_chunks_of_states(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(download, "CHUNK_BYTES", 1)

    async def chunk(donor: str, _start: int, _place: memoryview, _told: Callable[[], None]) -> None:
        await asyncio.sleep(0 if donor == "maker" else 10)

    async def main() -> None:
        slots = asyncio.Semaphore(8)
        async with open_storage(tmp_path) as storage, asyncio.TaskGroup() as tasks:
            state = await storage.arrivals.download(0, PartInfo(4, "0" * 64, 16))
            tasks.create_task(download.gather_chunks(list("abcd"), state, chunk, slots))
            await asyncio.sleep(1)
            await download.gather_chunks(["maker"], download.Download(1), chunk, slots)
            assert state.num_bytes_here == 0

    run_virtual(main())


@pytest.mark.parametrize("held", [0, 1])
@pytest.mark.parametrize("adaptive", [ADAPTIVE, None])
def test_states_and_merges_leave_each_other_room(
    monkeypatch: pytest.MonkeyPatch, adaptive: Payloads | None, held: int
) -> None:
    monkeypatch.setattr(state_fetcher, "CATCH_UPS_MAX", 1)
    node = joiner(adaptive)
    node.state.registers[held].chain = Chain(0, node.state.config.genesis_digests[held])
    heads = tuple(head_of(make_record(make_record(fragment=p), fragment=p)) for p in range(2))
    Script(node).beat(B, heads=heads)
    assert [register.busy for register in node.state.registers] == [True, True]


@pytest.mark.parametrize("adaptive", [ADAPTIVE, None])
def test_one_failed_replay_costs_no_snapshot(adaptive: Payloads | None) -> None:
    node = joiner(adaptive)
    register, fetcher = node.state.registers[0], node.strategy.fetcher
    register.failures = 1
    assert fetcher.may_replay(register)
    register.failures = state_fetcher.REPLAY_TRIES
    assert not fetcher.may_replay(register)
