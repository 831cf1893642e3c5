"""A node keeps to its write budget, and the swarm loses nothing by that unless all crash."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from cases import exhaustive
from merge_history import P, make_history
from tiny_run import (
    GENESIS,
    RUN,
    A,
    B,
    C,
    Swarm,
    fixed_run,
    new_run,
    open_storage,
    play_swarm,
    rot,
)

from benchmarks.harness import virtual_swarm
from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH
from p2pdiloco.simulation.machine import KeyedSigner
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.storage import write_budget
from p2pdiloco_daemon.storage.audit_files import AuditFiles
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.lineage_log import LineageLog
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.save_request import SaveRequest
from p2pdiloco_daemon.storage.write_budget import BYTES_PER_DAY, DAY_S, LINEAGE_SHARE, TokenBucket
from p2pdiloco_daemon.training.shell.running_average import RunningAverage
from p2pdiloco_daemon.workflows.export.saved_models import current_model, newest_states

HISTORY = make_history(21)
GOSSIP = fixed_run(strategy="gossip")
RUNS = pytest.mark.parametrize(
    "draft", [new_run(), exhaustive(fixed_run())], ids=["new run", "fixed rounds"]
)


@pytest.fixture
def spent(monkeypatch: pytest.MonkeyPatch) -> None:
    """A budget that allows nothing for as long as a test runs."""
    monkeypatch.setattr(write_budget, "BYTES_PER_DAY", 1)


def versions_on_disk(swarm: Swarm, name: str) -> list[int]:
    states = newest_states(swarm.spec, swarm.fragments, swarm.directory / name)
    return [state.version for state in states]


def has_files(root: Path, pattern: str) -> bool:
    return any(root.glob(f"*/fragments/{pattern}"))


def assert_one_lineage(swarm: Swarm) -> None:
    assert len({swarm.digests(name) for name in swarm.nodes}) == 1
    assert all(each.node.state.ledger.totals().adds_up for each in swarm.nodes.values())
    assert not any(each.storage.disk.error for each in swarm.nodes.values())


@pytest.mark.parametrize("num_bytes", [10**7, 540 * 10**6, 7 * 10**9])
@pytest.mark.parametrize("limit", [None, 10 * BYTES_PER_DAY])
def test_a_greedy_writer_gets_its_share_of_a_week(num_bytes: int, limit: int | None) -> None:
    now, written = 0.0, 0
    bucket = TokenBucket(0.5, num_bytes, lambda: now, lambda: limit)
    while now < 7 * DAY_S:
        now += 60
        while bucket.allows(num_bytes):
            bucket.spend(num_bytes)
            written += num_bytes
    assert 0.95 < written / (3.5 * (limit or BYTES_PER_DAY)) < 1.01


def test_buckets_keep_a_changing_limit_together() -> None:
    now, limit = 0.0, None

    buckets = [TokenBucket(0.5, 10**7, lambda: now, lambda: limit) for _ in range(2)]
    for limit in (None, 5 * 10**9, 10**11):
        written = 0
        for _ in range(DAY_S // 60):
            now += 60
            for bucket in buckets:
                while bucket.allows(10**7):
                    bucket.spend(10**7)
                    written += 10**7
        assert written == pytest.approx(limit or BYTES_PER_DAY, rel=0.05)


def test_a_swarm_keeps_to_a_budget_that_has_no_room_for_every_merge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bytes_per_s, seconds = 10_000, 150
    monkeypatch.setattr(write_budget, "BYTES_PER_DAY", bytes_per_s * DAY_S / LINEAGE_SHARE)
    monkeypatch.setattr(write_budget, "CAPACITY_S", 0.0)
    monkeypatch.setattr(NodeStorage, "save_json", lambda *_: None)  # it has a share of its own

    async def scenario(swarm: Swarm) -> None:
        swarm.start(A)
        await swarm.train(seconds)
        node = swarm.nodes[A]
        assert 0.7 < node.storage.store.num_bytes_written / (bytes_per_s * seconds) < 1.2
        await node.storage.disk.run(lambda: None)
        held, saved = node.versions, versions_on_disk(swarm, A)
        assert all(version / 2 < each <= version for each, version in zip(saved, held, strict=True))
        assert 0 < node.storage.log.num_unsaved == sum(held) - sum(saved)

    play_swarm(tmp_path, scenario)


@pytest.mark.slow
@RUNS
@pytest.mark.usefixtures("spent")
def test_a_joiner_and_a_killed_node_catch_up_with_what_is_only_in_memory(
    tmp_path: Path, draft: RunSpec
) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        assert min(swarm.versions()) > 8 and not any(versions_on_disk(swarm, B))
        assert not has_files(tmp_path, "audit/recent/*")
        await swarm.kill(B)
        swarm.start(B, C, has_genesis=False)
        await swarm.train(30)
        await swarm.settle()
        assert_one_lineage(swarm)
        assert swarm.nodes[C].node.state.ledger.totals().merged > 0

    play_swarm(tmp_path, scenario, draft)


@pytest.mark.slow
@pytest.mark.parametrize("draft", [new_run(), exhaustive(GOSSIP)], ids=["new run", "gossip"])
@pytest.mark.usefixtures("spent")
def test_after_a_crash_of_all_the_run_goes_on_from_the_last_flush(
    tmp_path: Path, draft: RunSpec
) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(20)
        flushed = swarm.nodes[A].versions
        swarm.nodes[A].storage.flush()
        await swarm.train(20)
        assert min(flushed) > 0 and versions_on_disk(swarm, A) == flushed != swarm.versions()
        await swarm.kill(A, B)
        swarm.start(A, has_genesis=False)
        await swarm.train(10)
        swarm.start(C, has_genesis=False)
        await swarm.train(20)
        assert min(swarm.nodes[C].versions) > max(flushed)
        assert swarm.nodes[A].node.state.ledger.totals().adds_up

    play_swarm(tmp_path, scenario, draft)


@pytest.mark.usefixtures("spent")
def test_an_export_gets_the_newest_model_and_its_average_on_request(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A)
        await swarm.train(1)
        node, request = swarm.nodes[A], SaveRequest(tmp_path / A)
        node.shell.start(RunningAverage(node.node, node.storage).run(), "averaging")
        await swarm.train(30)
        await swarm.settle()
        assert not request.is_possible and not has_files(tmp_path, "*/average")
        await node.storage.answer_save_request()
        assert request.is_possible and not request.ask(timeout_s=0)
        await node.storage.answer_save_request()
        exported, _ = current_model(swarm.spec, tmp_path / A)
        assert not request.is_open and list(exported.versions) == node.versions
        assert min(average.num_samples for average in exported.averages) > 1

    play_swarm(tmp_path, scenario)


@pytest.mark.usefixtures("spent")
def test_a_node_with_a_higher_limit_saves_the_run_from_a_crash_of_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A)
        await swarm.train(1)
        monkeypatch.setattr(virtual_swarm, "NodeStorage", partial(NodeStorage, write_limit=10**12))
        swarm.start(B)
        await swarm.train(30)
        await swarm.settle()
        held = swarm.nodes[B].versions
        await swarm.kill(A, B)
        assert not any(versions_on_disk(swarm, A)) and versions_on_disk(swarm, B) == held
        swarm.start(A, B, has_genesis=False)
        await swarm.train(5)
        assert min(swarm.nodes[A].versions) >= min(held) > 4

    play_swarm(tmp_path, scenario)


def test_nobody_waits_for_a_node_that_has_crashed(tmp_path: Path) -> None:
    with lock_directory(tmp_path):
        (tmp_path / "fragments").mkdir()
        SaveRequest(tmp_path).offer()
    assert not SaveRequest(tmp_path).is_possible


def test_inputs_of_audits_in_memory_are_bounded_like_files(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path, in_memory=True)
    for version in range(20):
        files.keep(0, version, {str(version): b"payload"})
    assert [v for v in range(20) if files.read(str(v))] == [*range(20 - REVERT_DEPTH, 20)]
    assert not any(tmp_path.iterdir())


def after_merges(directory: Path, head: int, then: Callable[[NodeStorage], object]) -> int:
    """Returns the version that a restart reaches afterwards."""

    async def main() -> int:
        async with open_storage(directory) as storage:
            storage.load(GENESIS[P], (), (), None)
            for record, payload in zip(HISTORY.records[:head], HISTORY.payloads, strict=False):
                await storage.apply(record, payload)
                await storage.disk.run(lambda: None)
            if asyncio.iscoroutine(work := then(storage)):
                await work
            await storage.disk.run(lambda: None)
        async with open_storage(directory) as storage:
            return storage.resume(RUN, [s.digest for s in GENESIS], KeyedSigner(A))[P].version

    return run_virtual(main())


@pytest.mark.parametrize("head", [8, 15, 16, 17, 20])
@pytest.mark.usefixtures("spent")
def test_the_deepest_revert_works_from_memory(tmp_path: Path, head: int) -> None:
    async def revert(storage: NodeStorage) -> None:
        version = head - REVERT_DEPTH
        info = next(each for each in storage.snapshots(P) if each.version <= version)
        state = await storage.read_state(P, info.version, info.state_digest)
        vouching, following = (
            HISTORY.records[: info.version],
            HISTORY.records[info.version : version],
        )
        storage.load(state, vouching, following, HISTORY.records[-1].weight, is_revert=True)
        for record in following:
            payload = await storage.merge_payload(P, record.version, record.payload_digest)
            await storage.apply(record, payload)
        storage.flush()
        await storage.disk.run(lambda: None)
        assert storage.snapshots(P)[0].version == version

    assert after_merges(tmp_path, head, revert) == head - REVERT_DEPTH


@pytest.mark.usefixtures("spent")
def test_a_damaged_snapshot_in_memory_gives_way_to_the_one_before(tmp_path: Path) -> None:
    async def damage(storage: NodeStorage) -> None:
        rot(state := storage.replica.state(P))
        assert await storage.read_state(P, 16, state.digest) is None
        assert storage.snapshots(P)[0].version == 8

    after_merges(tmp_path, 16, damage)


def test_a_log_without_snapshots_ends_after_four_periods(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LineageLog, "_allows_snapshot", lambda *_: False)
    assert after_merges(tmp_path / "killed", 21, lambda _: None) == 16
    assert after_merges(tmp_path / "stopped", 21, NodeStorage.flush) == 21
