"""Vectors for partners: whom they are for, what they are the difference to, and what is refused."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from tiny_run import FRAGMENTS, GENESIS, A, B, C, mix_settings, open_storage

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.compress.codec import encode
from p2pdiloco.errors import PeerError
from p2pdiloco.optim.fragment_state import make_state
from p2pdiloco.optim.merge import Vector, norm
from p2pdiloco.optim.replica import StaleBaseError
from p2pdiloco.protocol.actions import CutRound, FinishRound
from p2pdiloco.protocol.ids import MixId, PeerId
from p2pdiloco.protocol.mixing_plan import ALONE, Row
from p2pdiloco_bootstrap.http.peer_api import MixVector
from p2pdiloco_daemon.training.shell.strategies.gossip.outer_step import GossipOuterStep
from p2pdiloco_daemon.training.shell.strategies.gossip.vectors import Vectors

P = 0
HALVES = Row(0.5, {B: 0.5})
SIZE = FRAGMENTS[P].size


def start(version: int) -> MixId:
    return MixId(P, version, "start")


def hold(mixing: Vectors, version: int, shift: float = 0.0) -> None:
    """A state of fragment P, offered to B."""
    rng = np.random.default_rng(version)
    values = GENESIS[P].anchor + rng.normal(shift, 0.01, SIZE).astype(np.float32)
    mixing._storage.hold_own(make_state(P, version, values, np.zeros(SIZE, np.float32)))
    mixing.open(start(version), (B,))


def outer_step(vectors: Vectors) -> GossipOuterStep:
    return GossipOuterStep(vectors._replica, vectors, vectors._settings)


def play(tmp_path: Path, scenario: Callable[[Vectors, Vectors], Awaitable[None]]) -> None:
    async def main() -> None:
        async with (
            open_storage(tmp_path / A, is_robust=False) as ours,
            open_storage(tmp_path / B, is_robust=False) as theirs,
        ):
            pair = [Vectors(ours, mix_settings(A)), Vectors(theirs, mix_settings(B))]
            for mixing in pair:
                mixing._settings = replace(mixing._settings, start_wire="int4")
            await scenario(*pair)

    run_virtual(main())


def test_a_partner_gets_the_difference_to_what_it_holds(tmp_path: Path) -> None:
    async def scenario(ours: Vectors, theirs: Vectors) -> None:
        hold(theirs, 1)
        hold(ours, 1)
        whole = await ours.vector_for(B, start(1), None)
        assert whole and whole.held is None
        await theirs.take(start(1), A, whole, None)
        kept = theirs.held(start(2), A)
        assert kept and kept[0] == 1
        hold(ours, 2)
        difference = await ours.vector_for(B, start(2), 1)
        assert difference and difference.held == 1
        assert len(difference.payload) < len(whole.payload)
        theirs._held[P].clear()  # others came meanwhile
        await theirs.take(start(2), A, difference, kept)
        held = theirs._held[P][A][1]
        own = ours._swaps[P, "start"].own
        assert np.abs(held - own).max() < 0.01  # a tenth of what changed, not of the values

    play(tmp_path, scenario)


@pytest.mark.parametrize("repeated", [1, 2])
def test_a_reply_that_is_lost_in_a_repeated_round_leaves_no_error(
    tmp_path: Path, repeated: int
) -> None:
    async def scenario(ours: Vectors, theirs: Vectors) -> None:
        async def send(version: int, arrives: bool) -> None:
            hold(ours, version)
            hold(theirs, version)
            held = theirs.held(start(version), A)
            vector = await ours.vector_for(B, start(version), held[0] if held else None)
            assert vector
            if arrives:
                await theirs.take(start(version), A, vector, held)

        await send(1, arrives=True)
        await send(2, arrives=True)
        for version in range(repeated, 3):
            await send(version, arrives=False)
        await send(3, arrives=True)
        assert np.array_equal(theirs.offered(start(3)).theirs[A], ours.offered(start(3)).arrived[B])

    play(tmp_path, scenario)


def test_who_names_what_it_was_never_sent_gets_the_whole(tmp_path: Path) -> None:
    async def scenario(ours: Vectors, _: Vectors) -> None:
        hold(ours, 1)
        for held in (None, 7):
            vector = await ours.vector_for(B, start(1), held)
            assert vector and vector.held is None

    play(tmp_path, scenario)


def test_a_partner_that_has_ours_from_before_a_restart_is_mixed_with_at_both_ends(
    tmp_path: Path,
) -> None:
    async def scenario(ours: Vectors, _: Vectors) -> None:
        hold(ours, 1)
        own = ours._swaps[P, "start"].own
        await ours.take(start(1), B, MixVector(None, encode(own + np.float32(0.2), "int8")), None)
        mixed = outer_step(ours)._mixed_start(FinishRound(P, 1, 2, HALVES, None))[1]
        assert np.abs(mixed - own - 0.1).max() < 0.01

    play(tmp_path, scenario)


def test_a_round_whose_state_was_replaced_is_not_finished(tmp_path: Path) -> None:
    async def scenario(ours: Vectors, _: Vectors) -> None:
        hold(ours, 1)
        outer = MixId(P, 1, "outer")
        step = outer_step(ours)
        ours.offer(step.cut(outer, GENESIS[P].anchor, (B,)))
        ours.open(start(1), (B,))
        with pytest.raises(StaleBaseError):
            step.finish_cut(FinishRound(P, 1, 2, HALVES, HALVES))
        hold(ours, 2)
        with pytest.raises(StaleBaseError):
            step.cut(outer, GENESIS[P].anchor, (B,))

    play(tmp_path, scenario)


def test_nobody_else_and_no_other_round_is_served(tmp_path: Path) -> None:
    async def scenario(ours: Vectors, _: Vectors) -> None:
        hold(ours, 1)
        assert await ours.vector_for(C, start(1), None) is None
        assert await ours.vector_for(B, start(2), None) is None
        assert await ours.vector_for(B, MixId(P, 1, "outer"), None) is None

    play(tmp_path, scenario)


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        encode(np.ones(SIZE + 1, np.float32), "int8"),
        encode(np.full(SIZE, 1e9, np.float32), "int8"),
    ],
)
def test_wrong_vectors_are_refused(tmp_path: Path, payload: bytes) -> None:
    async def scenario(ours: Vectors, _: Vectors) -> None:
        hold(ours, 1)
        with pytest.raises(PeerError):
            await ours.take(start(1), B, MixVector(None, payload), None)

    play(tmp_path, scenario)


@pytest.mark.parametrize(("version", "rest"), [(2, 0.5), (7, 0.0)])
def test_the_unsent_rest_enters_only_the_round_after_a_finished_one(
    tmp_path: Path, version: int, rest: float
) -> None:
    async def scenario(ours: Vectors, _: Vectors) -> None:
        ours._settings = replace(ours._settings, outer_wire="sparse", error_decay=0.5)
        step, delta = outer_step(ours), np.zeros(SIZE, np.float32)
        delta[:2] = 2, 1
        hold(ours, 1)
        for _attempt in range(2):
            swap = step.cut(MixId(P, 1, "outer"), ours.offered(start(1)).own - delta, (B,))
            assert swap.own[:2].tolist() == [2, 0]
        ours.offer(swap)
        step.finish_cut(FinishRound(P, 1, 2, HALVES, HALVES))
        hold(ours, version)
        swap = step.cut(MixId(P, version, "outer"), ours.offered(start(version)).own, (B,))
        assert swap.own[:2].tolist() == [0, rest]

    play(tmp_path, scenario)


@pytest.mark.parametrize("amended_rate", [None, 0.2])
def test_a_sparse_mix2_brings_partners_together_and_keeps_their_mean(
    tmp_path: Path, amended_rate: float | None
) -> None:
    async def scenario(ours: Vectors, theirs: Vectors) -> None:
        ends = {A: ours, B: theirs}
        partner_of = {A: B, B: A}
        outer = MixId(P, 1, "outer")
        rng = np.random.default_rng(0)

        async def exchange(mix: MixId) -> None:
            for me, partner in partner_of.items():
                vector = await ends[partner].vector_for(me, mix, None)
                assert vector
                await ends[me].take(mix, partner, vector, None)

        for me, end in ends.items():
            end._settings = replace(end._settings, outer_wire="sparse", mix_step=0.5)
            values = GENESIS[P].anchor + rng.normal(0, 0.1, SIZE).astype(np.float32)
            end._storage.hold_own(make_state(P, 1, values, np.zeros(SIZE, np.float32)))
            end.open(start(1), (partner_of[me],))
        await exchange(start(1))
        for me, end in ends.items():
            local = end.offered(start(1)).own + rng.normal(0, 0.1, SIZE).astype(np.float32)
            action = CutRound(P, 1, (partner_of[me],), 0.5, amended_rate)
            end.offer(outer_step(end).cut_for_partners(action, local))
        await exchange(outer)

        def finished(me: PeerId, counts: bool) -> Vector:
            row = Row(0.5, {partner_of[me]: 0.5})
            action = FinishRound(P, 1, 2, row, row if counts else ALONE, amended_rate)
            return outer_step(ends[me]).finish_with_partners(action).anchor

        mixed = [finished(me, counts=True) for me in ends]
        gossiped = [finished(me, counts=False) for me in ends]
        assert norm(mixed[0] - mixed[1]) < 0.5 * norm(gossiped[0] - gossiped[1])
        np.testing.assert_allclose(mixed[0] + mixed[1], gossiped[0] + gossiped[1], atol=1e-5)

    play(tmp_path, scenario)
