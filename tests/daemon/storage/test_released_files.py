"""The files that 0.3.0 wrote still open. The fixture has one fragment, whose values are its
version: a log up to version 3, and version 2 as the fallback and as a kept state."""

import shutil
from pathlib import Path

import pytest
from tiny_run import open_storage

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.protocol.signed.lineage import unpack_record
from p2pdiloco_daemon.limits.files import NEW_RECORD, load_record
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.storage.kept_states import KeptStates
from p2pdiloco_daemon.storage.store import FALLBACK, Store

RELEASED = Path(__file__).parents[2] / "fixtures" / "0.3.0" / "directory"


@pytest.mark.parametrize(("has_fallback", "versions"), [(True, [2]), (False, [2, 3])])
def test_a_node_starts_from_its_fallback_or_else_its_log(
    tmp_path: Path, has_fallback: bool, versions: list[int]
) -> None:
    shutil.copytree(RELEASED, tmp_path, dirs_exist_ok=True)
    if not has_fallback:
        shutil.rmtree(tmp_path / FALLBACK)
    with Store(tmp_path, 1) as store:
        stored = store.load(0)
    assert stored and set(stored.state.anchor) == {1}
    assert [unpack_record(merge.record).version for merge in stored.merges] == versions
    assert [merge.payload for merge in stored.merges] == [b"merge %d" % v for v in versions]


def test_a_kept_state_is_a_source_of_snapshots(tmp_path: Path) -> None:
    async def read() -> None:
        async with open_storage(tmp_path) as storage:
            storage.kept = KeptStates(kept_folder(RELEASED), storage.store.scratch)
            [kept] = storage.kept.listed()
            records, [snapshot] = storage.kept.page(0, kept.targets[0])
            assert kept.loss == 2.5 and [record.version for record in records] == [1, 2]
            state = await storage.read_state(0, snapshot.version, snapshot.state_digest)
            assert state and set(state.anchor) == {2}

    run_virtual(read())


def test_the_limits_are_read() -> None:
    assert (RELEASED / "node-control.json").exists() and load_record(RELEASED) == NEW_RECORD
