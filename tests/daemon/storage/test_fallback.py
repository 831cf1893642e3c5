"""A fallback can be loaded again, whatever follows it."""

import errno
from pathlib import Path

import pytest
from full_disk import FullDisk
from merge_history import P
from robust_history import HEAD, HISTORY, advance, play
from tiny_run import FRAGMENTS, GENESIS, RUN, A, rot

from p2pdiloco.errors import StoreError
from p2pdiloco.optim.fragment_state import StateDamagedError
from p2pdiloco.simulation.machine import KeyedSigner
from p2pdiloco_daemon.storage.kept_states import FragmentCheckpoint
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.storage.write_budget import BYTES_PER_DAY

KEPT = 6


async def keep(storage: NodeStorage) -> None:
    state = storage.replica.state(P)
    checkpoint = [FragmentCheckpoint(state, HISTORY.records[: state.version])]
    await storage.disk.run(storage.fallback.keep, checkpoint)


async def keep_and_go_on(storage: NodeStorage) -> None:
    await advance(storage, KEPT)
    await keep(storage)
    await advance(storage, HEAD)
    assert all(snapshot.version > KEPT for snapshot in storage.snapshots(P))


async def go_back(storage: NodeStorage) -> None:
    records, (snapshot, *_) = storage.fallback.lineage(P)
    state = await storage.read_state(P, snapshot.version, snapshot.state_digest)
    vouching, following = records[: state.version], records[state.version :]
    storage.load(state, vouching, following, HISTORY.records[-1].weight, is_revert=True)
    for record in following:
        payload = await storage.merge_payload(P, record.version, record.payload_digest)
        await storage.apply(record, payload)
    assert storage.replica.state(P).digest == HISTORY.states[KEPT].digest


def version_after_restart(directory: Path) -> int:
    async def scenario(storage: NodeStorage) -> None:
        chain = storage.resume(RUN, [s.digest for s in GENESIS], KeyedSigner(A))[P]
        assert tuple(chain.records) == HISTORY.records[: chain.version]
        versions.append(chain.version)

    versions: list[int] = []
    play(directory, scenario)
    assert not list(directory.glob("fragments/fallback*"))
    return versions[0]


def link_counts(directory: Path) -> set[int]:
    return {p.stat().st_nlink for p in directory.glob("fragments/fallback*/**/*") if p.is_file()}


def refuse_links(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(Path, "hardlink_to", refuse)


def test_it_outlasts_the_pruning_of_the_log_and_copies_nothing(tmp_path: Path) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await advance(storage, KEPT)
        await keep(storage)
        assert link_counts(tmp_path) == {2}
        await advance(storage, HEAD)
        await go_back(storage)
        await storage.disk.run(storage.fallback.drop)

    play(tmp_path, scenario)
    assert version_after_restart(tmp_path) == KEPT


@pytest.mark.parametrize(("is_killed", "restarts_at"), [(True, 1), (False, KEPT)])
def test_a_state_that_waits_for_the_budget_is_written_only_at_a_stop(
    tmp_path: Path, is_killed: bool, restarts_at: int
) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await advance(storage, 1)
        storage.log.charge(P, BYTES_PER_DAY)
        await advance(storage, KEPT)
        await keep(storage)
        assert link_counts(tmp_path) == {2}
        await advance(storage, HEAD)
        if not is_killed:
            storage.flush()
        await go_back(storage)

    play(tmp_path, scenario)
    assert version_after_restart(tmp_path) == restarts_at


def test_without_hard_links_it_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    refuse_links(monkeypatch)
    play(tmp_path, keep_and_go_on)
    assert version_after_restart(tmp_path) == KEPT


def test_a_restart_and_an_export_take_the_fallback(tmp_path: Path) -> None:
    play(tmp_path, keep_and_go_on)
    (average := tmp_path / "fragments" / f"{P:04d}" / "average").touch()
    with Store(tmp_path, len(FRAGMENTS), read_only=True) as store:
        assert store.load(P).merges[-1].version == KEPT
    assert version_after_restart(tmp_path) == version_after_restart(tmp_path) == KEPT
    assert average.exists()


def test_a_restart_that_is_cut_short_is_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    play(tmp_path, keep_and_go_on)
    disk = FullDisk(monkeypatch)
    disk.is_full, disk.only_for = True, f"{P:04d}"
    with pytest.raises(StoreError):
        Store(tmp_path, len(FRAGMENTS))
    disk.is_full = False
    assert version_after_restart(tmp_path) == KEPT


def test_once_it_is_dropped_the_new_work_stays(tmp_path: Path) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await keep_and_go_on(storage)
        await storage.disk.run(storage.fallback.drop)
        assert storage.fallback.lineage(P) is None

    play(tmp_path, scenario)
    assert version_after_restart(tmp_path) == HEAD


def test_a_full_disk_leaves_no_part_of_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await advance(storage, KEPT)
        disk.is_full = True
        with pytest.raises(StoreError, match="free some space"):
            await keep(storage)
        assert not (storage.fallback.lineage(P) or link_counts(tmp_path))
        disk.is_full = False
        await keep(storage)

    disk = FullDisk(monkeypatch)
    play(tmp_path, scenario)


def test_work_that_was_undone_on_a_full_disk_does_not_come_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await keep_and_go_on(storage)
        disk.is_full, disk.only_for = True, "records"
        await go_back(storage)
        await storage.disk.run(storage.fallback.drop)

    disk = FullDisk(monkeypatch)
    play(tmp_path, scenario)
    assert version_after_restart(tmp_path) == KEPT


def test_a_damaged_state_is_not_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(storage: NodeStorage) -> None:
        refuse_links(monkeypatch)
        await advance(storage, KEPT)
        rot(storage.replica.state(P))
        with pytest.raises(StateDamagedError):
            await keep(storage)

    play(tmp_path, scenario)
