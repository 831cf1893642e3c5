"""Sparse payloads without momentum: nothing counts twice, and replicas keep the same bits."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from tiny_run import RUN, A, B, rot

from benchmarks.harness.virtual_clock import VirtualExecutor, run_virtual
from p2pdiloco.compress.codec import decode, encode
from p2pdiloco.compress.error_feedback import error_after
from p2pdiloco.errors import PayloadError
from p2pdiloco.optim.fragment_state import (
    FragmentState,
    StateDamagedError,
    genesis,
    pack_state,
    unpack_state,
)
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.merge import Vector, norm
from p2pdiloco.optim.outer import nesterov_step
from p2pdiloco.optim.replica import StaleBaseError, replica_of
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Attestation, Contributor, Record
from p2pdiloco.simulation.machine import KeyedSigner
from p2pdiloco.spec import OuterSpec, RunSpec, SyncSpec
from p2pdiloco_daemon.storage.lineage_log import snapshot_period
from p2pdiloco_daemon.storage.node_storage import NodeStorage, Prepared
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.training.shell.strategies.quorum.rounds import Rounds
from p2pdiloco_daemon.workflows.export.saved_models import newest_states

SIZE, DECAY = 9000, 0.9
FRAGMENTS = plan_fragments({"layer": (SIZE,)}, 1, ())
SPEC = RunSpec(
    name="sparse",
    sync=SyncSpec(wire="sparse", merge="senders", error_decay=DECAY),
    outer=OuterSpec(learning_rate=0.7, momentum=0),
)
ZERO = np.zeros(SIZE, np.float32)
GENESIS = genesis(0, ZERO + 0.5, stores_momentum=False)


async def pulled(
    rounds: Rounds, round_id: RoundId, peer: PeerId, payload: bytes, tokens: int, steps: int
) -> Contributor:
    """Adds a contribution to the round, and returns the entry by which a record names it."""
    digest = await rounds.add(round_id, peer, payload)
    return Contributor(peer, tokens, steps, Attestation(digest, len(payload), b""))


class Pair:
    """Our storage and another member's. `error` is what our buffer should hold."""

    def __init__(self, ours: NodeStorage, theirs: NodeStorage) -> None:
        self.ours, self.theirs, self.error = ours, theirs, ZERO
        self.records: list[Record] = []
        self._candidates: dict[bytes, Vector] = {}
        self._rng = np.random.default_rng(0)

    @property
    def state(self) -> FragmentState:
        state = self.ours.replica.state(0)
        assert state
        return state

    def round(self, attempt: int = 0) -> RoundId:
        return RoundId(0, self.state.version + 1, 0, attempt)

    def noise(self) -> Vector:
        return self._rng.normal(0, 0.01, SIZE).astype(np.float32)

    async def offer(self, tokens: int = 10, attempt: int = 0) -> Prepared:
        """Prepares a contribution, and asserts that exactly `error` went into it."""
        local = self.state.anchor - self.noise()
        await self.ours.prepare(self.round(attempt), local, 1, tokens)
        prepared = self.ours.contribution(self.round(attempt))
        candidate = self.error * np.float32(DECAY) + (self.state.anchor - local)
        assert prepared and prepared.payload == encode(candidate, "sparse")
        self._candidates[prepared.payload] = candidate
        return prepared

    async def merge(self, offer: Prepared | None, *, here: bool = False) -> None:
        """Merges the other member's contribution and `offer`, on both replicas."""
        maker, follower = (self.ours, self.theirs) if here else (self.theirs, self.ours)
        record, payload = await self.commit(maker, offer)
        assert (await follower.apply(record, payload)).digest == record.state_digest
        if offer and offer.payload in self._candidates:
            sent, merged = (decode(each, SIZE, "sparse") for each in (offer.payload, payload))
            self.error = error_after(self._candidates[offer.payload], sent, merged)

    async def commit(self, maker: NodeStorage, offer: Prepared | None) -> tuple[Record, bytes]:
        round_id = offer.round if offer else self.round()
        rounds = Rounds(maker)
        rounds.open(round_id)
        parts = [await pulled(rounds, round_id, B, encode(self.noise(), "sparse"), 10, 1)]
        if offer:
            parts.append(
                await pulled(rounds, round_id, A, offer.payload, offer.tokens, offer.steps)
            )
        merge = await rounds.merge(round_id, parts)
        record = Record(
            run_id=RUN,
            fragment=0,
            version=round_id.version,
            parent=self.records[-1].digest if self.records else GENESIS.digest,
            payload_digest=merge.digest,
            payload_bytes=len(merge.payload),
            state_digest=merge.state.digest,
            contributors=tuple(parts),
            refused=(),
            term=round_id.term,
            attempt=round_id.attempt,
            tokens_total=sum(r.tokens for r in self.records) + sum(p.tokens for p in parts),
            reason="all have answered",
            synchronizer=maker.me,
            norm=merge.norm,
        ).signed(KeyedSigner(maker.me))
        self.records.append(record)
        rounds.commit(record)
        return record, merge.payload


@contextmanager
def open_storage(directory: Path, me: PeerId) -> Iterator[NodeStorage]:
    loop = asyncio.get_running_loop()
    with VirtualExecutor(loop) as worker, VirtualExecutor(loop) as disk:
        store = Store(directory / me, 1, is_locked=True)
        storage = NodeStorage(replica_of(SPEC, FRAGMENTS), store, worker, disk)
        storage.me = me
        if storage.resume(RUN, [GENESIS.digest], KeyedSigner(me)) == [None]:
            storage.load(GENESIS, (), (), None)
        yield storage


def play(directory: Path, scenario: Callable[[Pair], Coroutine[None, None, None]]) -> None:
    """The scenario starts at version 1, with a buffer that is not zero."""

    async def main() -> None:
        with open_storage(directory, A) as ours, open_storage(directory, B) as theirs:
            pair = Pair(ours, theirs)
            await pair.merge(await pair.offer())
            await scenario(pair)

    run_virtual(main())


# -------------------------------------------------------------------- error buffers


@pytest.mark.parametrize("here", [True, False])
@pytest.mark.parametrize("is_dropped_first", [True, False])
def test_the_buffer_loses_what_was_merged(
    tmp_path: Path, here: bool, is_dropped_first: bool
) -> None:
    async def scenario(pair: Pair) -> None:
        for _ in range(2):
            offer = await pair.offer()
            if is_dropped_first:
                pair.ours.drop_contribution(0)
            await pair.merge(offer, here=here)
            pair.ours.drop_contribution(0)

    play(tmp_path, scenario)


def test_a_contribution_that_is_left_out_changes_nothing(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        await pair.offer()
        await pair.merge(None)
        await pair.offer()

    play(tmp_path, scenario)


def test_a_round_that_is_given_up_after_its_merge_changes_nothing(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        offer = await pair.offer()
        rounds = Rounds(pair.ours)
        rounds.open(offer.round)
        part = await pulled(rounds, offer.round, A, offer.payload, offer.tokens, offer.steps)
        await rounds.merge(offer.round, [part])
        rounds.drop(offer.round)
        await pair.merge(await pair.offer(attempt=1))
        await pair.offer()

    play(tmp_path, scenario)


@pytest.mark.parametrize(
    ("offers", "merged", "is_known"),
    [
        pytest.param([(10, 0), (20, 0)], 1, True, id="reopened"),
        pytest.param([(10, 0), (20, 0)], 0, True, id="the older opening"),
        pytest.param([(10, 0), (10, 1)], 0, True, id="the older attempt"),
        pytest.param([(30, 0), (10, 1)], 1, True, id="the learner restarted"),
        pytest.param([(10, 0), (20, 1), (30, 2)], 0, False, id="forgotten"),
        pytest.param([(10, 0), (10, 0)], 0, False, id="ambiguous"),
        pytest.param([(10, 0), (20, 0), (30, 0), (10, 0)], 0, False, id="forgotten and ambiguous"),
    ],
)
def test_of_several_offers_the_merged_one_counts_or_none(
    tmp_path: Path, offers: list[tuple[int, int]], merged: int, is_known: bool
) -> None:
    async def scenario(pair: Pair) -> None:
        prepared = [await pair.offer(tokens, attempt) for tokens, attempt in offers]
        await pair.merge(prepared[merged])
        if not is_known:
            pair.error = ZERO
        await pair.offer()

    play(tmp_path, scenario)


@pytest.mark.parametrize("is_fork", [True, False])
def test_a_loaded_snapshot_empties_the_buffer(tmp_path: Path, is_fork: bool) -> None:
    async def scenario(pair: Pair) -> None:
        await pair.commit(pair.theirs, await pair.offer())
        if is_fork:
            await pair.commit(pair.ours, None)
        state = pair.theirs.replica.state(0)
        assert state
        pair.ours.load(state, pair.records[:2], (), None)
        pair.error = ZERO
        await pair.offer()

    play(tmp_path, scenario)


def test_no_offer_is_made_from_a_buffer_that_was_replaced_meanwhile(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        offering = asyncio.create_task(pair.offer())
        await asyncio.sleep(0)
        pair.ours.load(pair.state, pair.records, (), None)
        with pytest.raises(StaleBaseError):
            await offering

    play(tmp_path, scenario)


def test_an_offer_from_before_a_crash_is_not_sent_again(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        offer = await pair.offer()
        await pair.ours.disk.run(lambda: None)
        with open_storage(tmp_path, A) as pair.ours:
            await pair.merge(offer)
            pair.error = ZERO
            await pair.offer()

    play(tmp_path, scenario)


@pytest.mark.parametrize("change", [np.nan, np.inf])
def test_a_faulty_gradient_is_refused_and_leaves_no_trace(tmp_path: Path, change: float) -> None:
    async def scenario(pair: Pair) -> None:
        local = pair.state.anchor.copy()
        local[-1] += change
        with pytest.raises(PayloadError):
            await pair.ours.prepare(pair.round(), local, 1, 10)
        await pair.merge(await pair.offer())
        await pair.offer()

    play(tmp_path, scenario)


# -------------------------------------------------------------------- norm limits


@pytest.mark.parametrize("scale", [1e4, 1e30])
def test_a_huge_gradient_is_clipped_together_with_its_error(scale: float) -> None:
    replica = replica_of(SPEC, FRAGMENTS)
    replica.put(GENESIS)
    gradient = replica.encode_with_error(0, 0, ZERO - scale, [ZERO + 10], density=1)
    replica.check_contribution(0, gradient.payload)
    assert norm(gradient.candidate) == pytest.approx(10 * norm(GENESIS.anchor), rel=1e-3)


def test_merges_of_the_longest_honest_contributions_are_accepted(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        storage, round_id = pair.ours, pair.round()
        parts = []
        rounds = Rounds(storage)
        rounds.open(round_id)
        for index in range(64):
            local = pair.state.anchor.copy()
            local[index] = 1e9
            payload = storage.replica.encode_with_error(0, 1, local, None).payload
            parts.append(await pulled(rounds, round_id, PeerId(f"p{index}"), payload, 10, 2))
        pair.theirs.replica.apply(0, 2, (await rounds.merge(round_id, parts)).payload)
        group = await rounds.aggregate(round_id, parts)
        assert (group.steps, group.tokens, rounds.aggregated(round_id)) == (128, 640, group)
        assert np.count_nonzero(pair.theirs.replica.check_contribution(0, group.payload)[:]) == 64
        rounds.drop(round_id)
        assert rounds.aggregated(round_id) is None

    play(tmp_path, scenario)


# -------------------------------------------------------------------- states and the log


@pytest.mark.parametrize("wire", ["sparse", "int8"])
def test_a_state_without_momentum_takes_the_usual_step_at_half_the_size(wire: str) -> None:
    size, sync = 140_000, SyncSpec(wire=wire, adaptive=True)
    fragments = plan_fragments({"layer": (size,)}, 1, ())
    replica = replica_of(SPEC.model_copy(update={"sync": sync}), fragments)
    anchor, delta = np.random.default_rng(0).standard_normal((2, size), np.float32)
    with pytest.raises(PayloadError, match="without momentum"):
        replica.put(genesis(0, anchor))
    replica.put(genesis(0, anchor, stores_momentum=False))
    state = replica.apply(0, 1, payload := encode(delta, wire))
    expected, _ = nesterov_step(anchor, 0 * anchor, decode(payload, size, wire), 0.7, 0)
    packed = pack_state(state)
    assert len(packed) == replica.state_bytes(0) == 24 + 4 * size
    assert unpack_state(packed, 0, size, state.digest).anchor.tobytes() == expected.tobytes()
    with pytest.raises(PayloadError, match="digest"):
        unpack_state(pack_state(replace(state, momentum=0 * anchor)), 0, size, state.digest)


def test_the_digest_of_a_state_without_momentum_never_changes() -> None:
    assert GENESIS.digest == "c23b53fe99d23ce442c0e65706efa6cc072143ec6c422c23cf27f5dd0b70a456"


def test_a_follower_notices_that_its_own_state_is_damaged(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        rot(pair.state)
        with pytest.raises(StateDamagedError):
            await pair.merge(None)

    play(tmp_path, scenario)


def test_smaller_payloads_make_snapshots_rarer_up_to_a_bound() -> None:
    assert [snapshot_period(4000, size) for size in (5000, 100, 59, 1)] == [4, 8, 16, 32]


def test_the_log_reaches_beyond_the_snapshots_and_is_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)

    async def scenario(pair: Pair) -> None:
        while pair.state.version < 83:
            await pair.merge(None)
            await pair.ours.disk.run(lambda: None)
        assert [snapshot.version for snapshot in pair.ours.snapshots(0)] == [80, 64]
        assert newest_states(SPEC, FRAGMENTS, tmp_path / A)[0].digest == pair.state.digest
        with open_storage(tmp_path, A) as pair.ours:
            assert pair.state.digest == pair.records[-1].state_digest

    play(tmp_path, scenario)
    assert len(list(tmp_path.glob(f"{A}/fragments/*/*.merge"))) == 64 + 3


def test_the_lookahead_moves_the_learner_and_is_not_sent_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync = SPEC.sync.model_copy(update={"error_lookahead": 0.5})
    monkeypatch.setitem(globals(), "SPEC", SPEC.model_copy(update={"sync": sync}))

    async def scenario(pair: Pair) -> None:
        await pair.merge(None)  # a missed round leaves it as it is
        (offset,), learnt = pair.ours.lookahead(0), pair.noise()
        assert np.array_equal(offset, -0.5 * pair.error) and offset.any()
        await pair.ours.prepare(pair.round(), pair.state.anchor + offset - learnt, 1, 10)
        sent = decode(pair.ours.contribution(pair.round()).payload, SIZE, "sparse")
        expected = decode(encode(DECAY * pair.error + learnt, "sparse"), SIZE, "sparse")
        assert norm(sent - expected) < 0.01 * norm(expected)

    play(tmp_path, scenario)
