"""A robust run's disk can go back behind a false merge, and the void lineage stays away."""

from pathlib import Path

import numpy as np
import pytest
from merge_history import P
from robust_history import HISTORY, advance, play
from tiny_run import FRAGMENTS, GENESIS, RUN, A, B

from p2pdiloco.compress.codec import decode, encode
from p2pdiloco.errors import StoreError
from p2pdiloco.protocol.ids import RoundId
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH, Attestation, Contributor
from p2pdiloco.simulation.machine import KeyedSigner
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.shell.strategies.quorum.rounds import Rounds


async def revert(storage: NodeStorage, version: int) -> None:
    """Goes back to that version with nothing but the node's own disk."""
    snapshot = next(each for each in storage.snapshots(P) if each.version <= version)
    state = await storage.read_state(P, snapshot.version, snapshot.state_digest)
    vouching, following = HISTORY.records[: state.version], HISTORY.records[state.version : version]
    storage.load(state, vouching, following, HISTORY.records[-1].weight, is_revert=True)
    for record in following:
        payload = await storage.merge_payload(P, record.version, record.payload_digest)
        await storage.apply(record, payload)
    await storage.disk.run(lambda: None)


def version_after_restart(directory: Path) -> int:
    async def scenario(storage: NodeStorage) -> None:
        versions.append(storage.resume(RUN, [s.digest for s in GENESIS], KeyedSigner(A))[P].version)

    versions: list[int] = []
    play(directory, scenario)
    return versions[0]


@pytest.mark.parametrize("head", [8, 15, 16, 17, 20])
def test_the_deepest_revert_needs_no_peer_and_survives_a_restart(tmp_path: Path, head: int) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await advance(storage, head)
        assert len(storage.snapshots(P)) <= 3
        await revert(storage, head - REVERT_DEPTH)

    play(tmp_path, scenario)
    assert version_after_restart(tmp_path) == head - REVERT_DEPTH


def test_a_second_conviction_can_go_back_further(tmp_path: Path) -> None:
    async def scenario(storage: NodeStorage) -> None:
        await advance(storage, 18)
        await revert(storage, 17)
        await revert(storage, 10)

    play(tmp_path, scenario)
    assert version_after_restart(tmp_path) == 10


def test_a_revert_that_the_disk_refuses_is_repeated_with_the_next_merge(tmp_path: Path) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise StoreError("the disk is full")

    async def scenario(storage: NodeStorage) -> None:
        await advance(storage, 18)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(storage.store, "restart_log", refuse)
            await revert(storage, 12)
        await advance(storage, 13)

    play(tmp_path, scenario)
    assert version_after_restart(tmp_path) == 13


def test_a_late_pull_does_not_replace_the_payload_that_the_record_will_name(tmp_path: Path) -> None:
    round_id, size = RoundId(P, 1, 0, 0), FRAGMENTS[P].size
    signed, late = (encode(np.full(size, each, np.float32), "float32") for each in (0.25, -0.25))

    async def scenario(storage: NodeStorage) -> None:
        await advance(storage, 0)
        rounds = Rounds(storage)
        rounds.open(round_id)
        digest = await rounds.add(round_id, B, signed)
        await rounds.add(round_id, B, late)
        part = Contributor(B, 100, 10, Attestation(digest, len(signed), b""))
        merge = await rounds.merge(round_id, [part])
        assert (decode(merge.payload, size, "float32") == 0.25).all()

    play(tmp_path, scenario)
