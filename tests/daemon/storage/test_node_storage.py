"""What a node holds: memory that ends with its rounds, a disk that may refuse, and restarts."""

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path

import numpy as np
import pytest
from full_disk import FullDisk
from merge_history import P, make_history
from tiny_run import FRAGMENTS, GENESIS, RUN, A, B, open_storage, stalled_disk

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.compress.codec import encode
from p2pdiloco.optim.fragment_state import pack_state, payload_digest
from p2pdiloco.protocol.ids import RoundId
from p2pdiloco.protocol.signed.lineage import Attestation, Chain, Contributor
from p2pdiloco.simulation.machine import KeyedSigner
from p2pdiloco_bootstrap.libp2p.transport.serving import FilePart
from p2pdiloco_daemon.storage.disk_queue import WRITES_WAITING_MAX
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.ownership import claim_directory
from p2pdiloco_daemon.training.shell.strategies.quorum.rounds import Rounds

HISTORY = make_history(9)
LONG = make_history(17)
"""It begins with `HISTORY`, and its first merges are beyond the reach of a revert."""
ROUND = RoundId(P, 1, 0, 0)
PAYLOAD = encode(np.full(FRAGMENTS[P].size, 0.1, np.float32), "float32")
PARTS = (Contributor(B, 100, 10, Attestation(payload_digest(PAYLOAD), len(PAYLOAD), b"")),)
GENESIS_DIGESTS = [state.digest for state in GENESIS]

Scenario = Callable[[NodeStorage], Coroutine[None, None, None]]


def play(directory: Path, scenario: Scenario) -> None:
    async def main() -> None:
        async with open_storage(directory) as storage:
            await scenario(storage)

    run_virtual(main())


async def load_genesis(storage: NodeStorage) -> None:
    storage.load(GENESIS[P], (), (), None)


async def apply_merges(storage: NodeStorage, versions: Sequence[int]) -> None:
    for version in versions:
        await storage.apply(LONG.records[version - 1], LONG.payloads[version - 1])


async def all_written(storage: NodeStorage) -> None:
    await storage.disk.run(lambda: None)
    await asyncio.sleep(0)


def chain_on_disk(directory: Path, genesis: Sequence[str] = GENESIS_DIGESTS) -> Chain | None:
    """What a restart makes of the directory, whose replica stands where the chain says."""
    chains: list[Chain | None] = []

    async def scenario(storage: NodeStorage) -> None:
        chains.extend(storage.resume(RUN, genesis, KeyedSigner(A)))
        chain, state = chains[P], storage.replica.state(P)
        assert chains[0] is None
        assert (state and state.version) == (chain and chain.version)
        if state and state.version:
            assert state.digest == LONG.states[state.version].digest

    play(directory, scenario)
    return chains[P]


# -------------------------------------------------------------------- rounds


def test_what_arrives_after_the_end_of_its_round_is_not_kept(tmp_path: Path) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await load_genesis(storage)
        rounds = Rounds(storage)
        rounds.open(ROUND)
        pull = asyncio.create_task(rounds.add(ROUND, B, PAYLOAD))
        await asyncio.sleep(0)
        rounds.drop(ROUND)
        await pull
        assert not rounds.running

    play(tmp_path, scenario)


def test_a_merge_that_is_dropped_meanwhile_is_not_kept(tmp_path: Path) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await load_genesis(storage)
        rounds = Rounds(storage)
        rounds.open(ROUND)
        await rounds.add(ROUND, B, PAYLOAD)
        merging = asyncio.create_task(rounds.merge(ROUND, PARTS))
        await asyncio.sleep(0)
        rounds.drop(ROUND)
        await merging
        assert not rounds.running
        state = storage.replica.state(P)
        assert state and state.version == 0

    play(tmp_path, scenario)


# -------------------------------------------------------------------- restarts


def write_history(directory: Path, num_merges: int = 9) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await load_genesis(storage)
        await apply_merges(storage, range(1, num_merges + 1))

    play(directory, scenario)


def test_a_restart_stands_where_the_last_life_ended(tmp_path: Path) -> None:
    write_history(tmp_path)
    chain = chain_on_disk(tmp_path)
    assert chain and chain.head == HISTORY.records[-1]


def test_a_restart_knows_the_records_of_merges_that_are_kept_no_more(tmp_path: Path) -> None:
    write_history(tmp_path, 17)  # The oldest snapshot that is kept is of version 8.
    chain = chain_on_disk(tmp_path)
    assert chain and (chain.base, tuple(chain.records)) == (0, LONG.records)


def test_records_that_do_not_read_end_the_chain(tmp_path: Path) -> None:
    write_history(tmp_path, 17)
    (tmp_path / "fragments" / f"{P:04d}" / "records").write_bytes(b"garbage")
    chain = chain_on_disk(tmp_path)
    assert chain and tuple(chain.records) == LONG.records[8:]


def test_an_empty_directory_holds_nothing(tmp_path: Path) -> None:
    assert chain_on_disk(tmp_path) is None


@pytest.mark.parametrize("damage", [b"", b"garbage", bytes(500)])
def test_a_garbage_merge_is_where_the_restart_ends(tmp_path: Path, damage: bytes) -> None:
    write_history(tmp_path, 7)
    newest = max((tmp_path / "fragments" / f"{P:04d}").glob("*.merge"))
    newest.write_bytes(damage)
    chain = chain_on_disk(tmp_path)
    assert chain and chain.version == 6


@pytest.mark.parametrize("damage", [b"", b"garbage", bytes(500)])
def test_behind_a_garbage_snapshot_lies_an_older_one(tmp_path: Path, damage: bytes) -> None:
    write_history(tmp_path)
    newest = max((tmp_path / "fragments" / f"{P:04d}").glob("*.snapshot"))
    newest.write_bytes(damage)
    chain = chain_on_disk(tmp_path)
    assert chain and chain.head == HISTORY.records[-1]


def test_with_every_file_damaged_the_node_starts_anew(tmp_path: Path) -> None:
    write_history(tmp_path)
    for path in (tmp_path / "fragments" / f"{P:04d}").iterdir():
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
    assert chain_on_disk(tmp_path) is None


def test_another_runs_genesis_is_of_no_use(tmp_path: Path) -> None:
    write_history(tmp_path, 2)
    assert chain_on_disk(tmp_path, ["0" * 64] * 3) is None


def test_the_log_of_a_losing_lineage_is_forgotten(tmp_path: Path) -> None:
    write_history(tmp_path)

    async def fork(storage: NodeStorage) -> None:
        storage.load(HISTORY.states[2], HISTORY.records[:2], (), HISTORY.records[1].weight)
        await all_written(storage)
        assert [s.version for s in storage.snapshots(P)] == [8, 4, 0], "it is no heavier yet"
        await apply_merges(storage, [3])

    play(tmp_path, fork)
    chain = chain_on_disk(tmp_path)
    assert chain and chain.head == HISTORY.records[2]


# -------------------------------------------------------------------- a disk that refuses


def test_a_full_disk_stops_no_training_and_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FullDisk(monkeypatch)

    async def scenario(storage: NodeStorage) -> None:
        await load_genesis(storage)
        await apply_merges(storage, [1])
        await all_written(storage)
        assert storage.disk.error is None and storage.disk.saved_at is not None
        disk.is_full = True
        await apply_merges(storage, [2, 3])
        await all_written(storage)
        assert storage.disk.error and "No space left" in storage.disk.error
        state = storage.replica.state(P)
        assert state and state.version == 3
        assert [each.version for each in storage.snapshots(P)] == [3, 0]
        assert await storage.state_body(P, 3, state.digest), "no log leads there"
        disk.is_full = False
        await apply_merges(storage, [4, 5])
        await all_written(storage)
        assert storage.disk.error is None

    play(tmp_path, scenario)
    chain = chain_on_disk(tmp_path)
    assert chain and tuple(chain.records) == HISTORY.records[:5], "those of 2 and 3 as well"


def test_a_small_file_that_fits_does_not_hide_a_large_one_that_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FullDisk(monkeypatch)
    disk.is_full, disk.only_for = True, ".merge"

    async def scenario(storage: NodeStorage) -> None:
        await load_genesis(storage)
        await apply_merges(storage, [1])
        storage.save_json("node", {})
        await all_written(storage)
        assert storage.disk.error and ".merge" in storage.disk.error
        saved_at = storage.disk.saved_at
        storage.save_json("node", {})
        await all_written(storage)
        assert storage.disk.saved_at == saved_at, "the checkpoint is no newer for it"
        disk.is_full = False
        await apply_merges(storage, [2])
        await all_written(storage)
        assert storage.disk.saved_at != saved_at

    play(tmp_path, scenario)


def test_writes_wait_within_bounds(tmp_path: Path) -> None:
    async def scenario(storage: NodeStorage) -> None:
        with stalled_disk(storage):
            for number in range(WRITES_WAITING_MAX + 10):
                storage.save_json("node", {"number": number})
            assert storage.disk.error and "64 writes are waiting" in storage.disk.error
        await all_written(storage)
        assert storage.load_json("node") == {"number": WRITES_WAITING_MAX - 1}
        assert storage.disk.error is None

    play(tmp_path, scenario)


def test_a_bug_while_saving_is_told(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(storage: NodeStorage) -> None:
        storage.save_json("node", {"no JSON": object()})
        await all_written(storage)
        assert storage.disk.error and "not JSON serializable" in storage.disk.error

    play(tmp_path, scenario)
    assert "Traceback" in caplog.text


# -------------------------------------------------------------------- other nodes


@pytest.mark.parametrize("number", [errno.EMFILE, errno.EIO, errno.ENOENT])
def test_a_directory_that_cannot_be_looked_through_keeps_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def refuse(path: object) -> None:
        raise OSError(number, os.strerror(number))

    async def scenario(storage: NodeStorage) -> None:
        storage.save_json("node", {"number": 7})
        await storage.measure_disk(tmp_path)
        before = storage.bytes_on_disk
        with monkeypatch.context() as patched:
            patched.setattr(os, "scandir", refuse)
            await storage.measure_disk(tmp_path)
        assert storage.bytes_on_disk == before > 0

    play(tmp_path, scenario)


def test_only_a_state_on_offer_is_copied_for_a_reader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FullDisk(monkeypatch)

    async def scenario(storage: NodeStorage) -> None:
        disk.is_full = True
        await load_genesis(storage)
        await all_written(storage)
        genesis = await storage.state_body(P, 0, GENESIS[P].digest)
        assert genesis == pack_state(GENESIS[P]), "on offer, since nothing is on disk"
        disk.is_full = False
        await apply_merges(storage, [1, 2])
        await all_written(storage)
        first, second = HISTORY.states[1], HISTORY.states[2]
        assert isinstance(await storage.state_body(P, 1, first.digest), FilePart)
        assert await storage.state_body(P, 2, second.digest) is None, "held, and not on offer"

    play(tmp_path, scenario)


def test_who_asks_for_states_that_never_were_is_not_remembered(tmp_path: Path) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await load_genesis(storage)
        await apply_merges(storage, [1, 2, 3])
        for version in range(300):
            assert await storage.state_body(P, version, "ab" * 32) is None
        assert sorted(storage._leases._read_at[P]) == [0, 1, 2, 3]

    play(tmp_path, scenario)


def test_addresses_of_others_outlive_the_node(tmp_path: Path) -> None:
    addresses = {A: ("/ip4/192.0.2.1/tcp/1", "/ip4/192.0.2.1/tcp/2"), B: ()}

    async def learn(storage: NodeStorage) -> None:
        assert storage.load_peers() == {}
        storage.save_peers(addresses)

    async def remember(storage: NodeStorage) -> None:
        assert storage.load_peers() == addresses

    play(tmp_path, learn)
    play(tmp_path, remember)


@pytest.mark.parametrize("content", ["", "[]", '{"anna": 3}', "\x00"])
def test_damaged_addresses_are_none(tmp_path: Path, content: str) -> None:
    claim_directory(tmp_path)
    (tmp_path / "peers.json").write_text(content)

    async def remember(storage: NodeStorage) -> None:
        assert storage.load_peers() == {}

    play(tmp_path, remember)
