"""Real shells train in virtual time: they agree to the last bit, and survive deaths."""

from pathlib import Path

import pytest
from cases import exhaustive
from tiny_run import A, B, C, Swarm, fixed_run, new_run, play_swarm, rot

from benchmarks.harness.virtual_swarm import VirtualNode
from p2pdiloco.optim.fragment_state import pack_state
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.http import download
from p2pdiloco_daemon.storage.lineage_log import (
    LEASE_MERGES_MAX,
    LEASE_S,
    PERIODS_PER_STATE,
    snapshot_period,
)
from p2pdiloco_daemon.storage.store import SNAPSHOT_PERIOD, SNAPSHOTS_KEPT

MINUTE = 60.0


@pytest.fixture(params=[new_run, exhaustive(fixed_run)], ids=["new run", "fixed rounds"])
def draft(request: pytest.FixtureRequest) -> RunSpec:
    return request.param()


def assert_one_lineage(swarm: Swarm) -> None:
    digests = [living.digests for living in swarm.nodes.values()]
    assert all(other == digests[0] for other in digests), digests


def assert_ledgers_add_up(swarm: Swarm) -> None:
    for living in swarm.nodes.values():
        totals = living.node.state.ledger.totals()
        fates = [totals.merged, totals.pending, *totals.rejected.values(), *totals.lost.values()]
        assert totals.processed == sum(fates) > 0


@pytest.mark.exhaustive
def test_three_nodes_train_to_the_same_bits(tmp_path: Path, draft: RunSpec) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B, C)
        await swarm.train(3 * MINUTE)
        await swarm.settle()
        assert_one_lineage(swarm)
        assert_ledgers_add_up(swarm)
        assert min(swarm.versions()) >= 40
        assert swarm.distance(A) < 0.3
        together = [r for r in swarm.nodes[A].node.state.rounds if len(r.contributors) == 3]
        assert len(together) >= 18

    play_swarm(tmp_path, scenario, draft)


@pytest.mark.slow
def test_a_killed_node_comes_back_from_its_directory(tmp_path: Path, draft: RunSpec) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(MINUTE)
        tokens = swarm.nodes[B].node.state.ledger.totals().processed
        left_at = swarm.nodes[B].versions
        await swarm.kill(B)
        await swarm.train(MINUTE)
        assert min(swarm.nodes[A].versions) > max(left_at) + 5
        swarm.start(B, has_genesis=False)
        await swarm.train(MINUTE)
        await swarm.settle()
        assert_one_lineage(swarm)
        assert_ledgers_add_up(swarm)
        assert swarm.nodes[B].node.state.ledger.totals().processed > 1.5 * tokens

    play_swarm(tmp_path, scenario, draft)


@pytest.mark.exhaustive
def test_all_nodes_die_and_any_subset_goes_on_from_the_newest_anchors(
    tmp_path: Path, draft: RunSpec
) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B, C)
        await swarm.train(MINUTE)
        committed = swarm.versions()
        await swarm.kill(A, B, C)
        swarm.start(B, C, has_genesis=False)
        await swarm.train(1)
        assert swarm.versions() >= [v - 1 for v in committed]
        await swarm.train(MINUTE)
        swarm.start(A)
        await swarm.train(MINUTE / 2)
        await swarm.settle()
        assert_one_lineage(swarm)
        assert_ledgers_add_up(swarm)
        assert min(swarm.versions()) > max(committed) + 10

    play_swarm(tmp_path, scenario, draft)


@pytest.mark.exhaustive
def test_a_joiner_ends_at_the_head(tmp_path: Path, draft: RunSpec) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(MINUTE)
        swarm.start(C, has_genesis=False)
        await swarm.train(5)
        behind = [a - c for a, c in zip(swarm.versions(), swarm.nodes[C].versions, strict=True)]
        assert max(behind) <= 1
        await swarm.train(MINUTE / 2)
        await swarm.settle()
        assert_one_lineage(swarm)
        assert swarm.nodes[C].node.state.ledger.totals().merged > 0

    play_swarm(tmp_path, scenario, draft)


@pytest.mark.exhaustive
def test_a_hung_peer_stalls_nobody(tmp_path: Path, draft: RunSpec) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B, C)
        await swarm.train(MINUTE)
        before = swarm.nodes[A].versions
        swarm.network.hung.add(swarm.peer(C))
        await swarm.train(MINUTE)
        assert min(a - b for a, b in zip(swarm.nodes[A].versions, before, strict=True)) > 8
        swarm.network.hung.clear()
        await swarm.train(MINUTE)
        await swarm.settle()
        assert_one_lineage(swarm)
        assert_ledgers_add_up(swarm)

    play_swarm(tmp_path, scenario, draft)


# -------------------------------------------------------------------- slow links, wrong memory


def merges_kept_without_a_lease(living: VirtualNode) -> int:
    """Returns the bound for fragment 0. A sparse run keeps about a state's worth."""
    replica, head = living.storage.replica, living.node.state.registers[0].chain.head
    if not replica.is_sparse:
        # A robust run keeps one more snapshot, to revert to.
        return (SNAPSHOTS_KEPT + replica.is_robust) * SNAPSHOT_PERIOD
    return (PERIODS_PER_STATE + 1) * snapshot_period(replica.state_bytes(0), head.payload_bytes)


@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_a_joiner_whose_link_takes_fifty_merges_for_a_fragment_arrives(
    tmp_path: Path, draft: RunSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The donors keep what it reads, and the merges after that, and no longer."""

    async def scenario(swarm: Swarm) -> None:
        swarm.network.latency_s = 0.01  # it replays a hundred merges, one after the other
        swarm.start(A, B)
        await swarm.train(MINUTE / 3)
        packed = [len(pack_state(state)) for state in swarm.nodes[A].states]
        monkeypatch.setattr(download, "CHUNK_BYTES", max(packed) // 9)
        num_chunks = sum(-(-size // download.CHUNK_BYTES) for size in packed)
        before = swarm.versions()
        swarm.network.state_chunk_s[swarm.peer(C)] = 40.0
        swarm.start(C, has_genesis=False)
        while min(swarm.nodes[C].versions if C in swarm.nodes else [-1]) < 0:
            await swarm.train(1)
        passed = [a - b for a, b in zip(swarm.versions(), before, strict=True)]
        assert 50 < max(passed) < LEASE_MERGES_MAX
        await swarm.train(10)
        behind = [a - c for a, c in zip(swarm.versions(), swarm.nodes[C].versions, strict=True)]
        assert max(behind) <= 1
        received = swarm.network.state_chunks[swarm.peer(C)]
        assert received <= 1.5 * num_chunks, "nothing was begun anew"
        merges = [n.storage.store._versions(0, "merge") for n in swarm.nodes.values()]
        assert max(map(len, merges)) <= LEASE_MERGES_MAX + 8
        await swarm.train(LEASE_S + 15)
        merges = [n.storage.store._versions(0, "merge") for n in swarm.nodes.values()]
        assert max(map(len, merges)) <= merges_kept_without_a_lease(swarm.nodes[A])
        await swarm.settle()
        assert_one_lineage(swarm)

    play_swarm(tmp_path, scenario, draft)


@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_a_joiner_whose_download_outlasts_the_lease_arrives_by_a_later_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(MINUTE / 3)
        largest = max(len(pack_state(state)) for state in swarm.nodes[A].states)
        monkeypatch.setattr(download, "CHUNK_BYTES", largest // 9)
        swarm.network.state_chunk_s[swarm.peer(C)] = 70.0
        swarm.start(C, has_genesis=False)
        await swarm.train(7.5 * MINUTE)
        assert swarm.versions()[0] - swarm.nodes[C].versions[0] > LEASE_MERGES_MAX
        await swarm.train(5 * MINUTE)
        await swarm.settle()
        assert_one_lineage(swarm)

    play_swarm(tmp_path, scenario)


@pytest.mark.exhaustive
def test_a_node_whose_memory_went_wrong_is_healed_before_anybody_builds_on_it(
    tmp_path: Path,
    draft: RunSpec,
) -> None:
    """The synchronizer of a fragment, while it is the synchronizer, for each fragment in turn."""

    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B, C)
        await swarm.train(MINUTE)
        for p in range(3):
            state = swarm.nodes[A].node.state
            synchronizer = state.elections.next_term(state.registers[p]).synchronizer
            victim = next(name for name in swarm.nodes if swarm.peer(name) == synchronizer)
            register = swarm.nodes[victim].node.state.registers[p]
            rot(swarm.nodes[victim].storage.replica.state(p))
            await swarm.train(10)
            assert (register.damaged, register.is_corrupt) == (1, False), (p, register)
            told = [text for _, text in swarm.nodes[victim].shell.notes]
            assert any(f"fragment {p} v" in t and "damaged in memory" in t for t in told)
        await swarm.train(MINUTE)
        await swarm.settle()
        assert_one_lineage(swarm)
        assert_ledgers_add_up(swarm)
        for living in swarm.nodes.values():
            assert not [r for r in living.node.state.refusals if "diverged" in r]
            for register in living.node.state.registers:
                assert register.doubted is register.disbelieved is None

    play_swarm(tmp_path, scenario, draft)


def test_a_node_alone_heals_from_its_own_disk(tmp_path: Path, draft: RunSpec) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A)
        await swarm.train(MINUTE)
        before = swarm.versions()
        for p in range(3):
            rot(swarm.nodes[A].storage.replica.state(p))
        await swarm.train(MINUTE / 2)
        registers = swarm.nodes[A].node.state.registers
        assert all((r.damaged, r.is_corrupt) == (1, False) for r in registers)
        assert all(a > b + 1 for a, b in zip(swarm.versions(), before, strict=True))
        assert_ledgers_add_up(swarm)

    play_swarm(tmp_path, scenario, draft)
