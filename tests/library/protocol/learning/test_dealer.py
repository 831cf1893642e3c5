"""One core's part in assigning the data. A block has ten tokens here."""

import random
from dataclasses import replace
from typing import Any

import pytest
from protocol_builders import (
    A,
    B,
    C,
    FakeSigner,
    Script,
    make_chain,
    make_heartbeat,
    make_log,
    make_node,
)

from p2pdiloco.errors import PeerError
from p2pdiloco.node import Node
from p2pdiloco.protocol import actions, events, wire
from p2pdiloco.protocol.blocks import (
    SHARD_BLOCKS,
    Deck,
    Span,
    Spans,
    flattened,
    size_of,
    sliced,
    unflattened,
)
from p2pdiloco.protocol.learning.dealer import GONE_S, SPANS_MAX
from p2pdiloco.protocol.wire import Left, Reading

EPOCH = 2 * SHARD_BLOCKS
DECK = Deck(num_shards=2, epoch_tokens=10 * EPOCH, first_shard=1)


class Table(Script):
    """The node is B, between A and C. Its learner takes 100 tokens a second."""

    def __init__(self, saved: dict[str, Any] | None = None, deck: Deck = DECK) -> None:
        config = replace(make_node(B).state.config, deck=deck)
        chains = [make_chain((), p) for p in (0, 1)]
        super().__init__(
            Node(config, FakeSigner(B), random.Random(1), 0.0, chains, saved, orders=make_log())
        )
        self.hand: list[Span] = []
        self.start = self.do(events.LearnerStarted())
        self.do(*(events.FragmentInstalled(p, 0, 0) for p in (0, 1)))

    def everything(self, *happened: events.Event) -> list[actions.Action]:
        done = super().everything(*happened)
        for action in done:
            self.hand = list(action.spans) if isinstance(action, actions.DealBlocks) else self.hand
        return done

    def step(self, num_blocks: int = 10) -> list[Span]:
        read = sliced(self.hand, 0, num_blocks)
        self.hand = Spans(read).outside(self.hand)
        self.do(events.StepsDone(1, 10 * num_blocks, num_blocks / 10, blocks=tuple(read)))
        return read

    @property
    def claim(self) -> list[Span]:
        assert self.node.state.reading
        return unflattened(self.node.state.reading.claim)


def reading(claim: Any = (), unmerged: Any = (), read: Any = ()) -> Reading:
    return Reading(flattened(claim), flattened(unmerged), flattened(read))


def test_a_learner_is_dealt_blocks_of_its_first_shard_before_it_can_step() -> None:
    table = Table()
    kinds = [type(action) for action in table.start]
    assert kinds.index(actions.DealBlocks) < kinds.index(actions.InstallFragment)
    assert table.hand[0][0] // SHARD_BLOCKS == DECK.first_shard


def test_a_member_alone_reads_each_block_of_an_epoch_before_the_next_epoch() -> None:
    table = Table()
    read = [span for _ in range(EPOCH // 16) for span in table.step(16)]
    assert size_of(read) == EPOCH and list(Spans(read)) == [(0, EPOCH)]


@pytest.mark.parametrize(("peer", "yields"), [(A, True), (C, False)])
def test_of_two_claims_that_of_the_smaller_peer_id_holds(peer: Any, yields: bool) -> None:
    table = Table()
    table.step()
    table.wait(1)
    claim = table.claim
    table.beat(peer, reading=reading(claim))
    assert (Spans(claim).outside(table.hand) == table.hand) == yields


def test_blocks_that_anybody_has_read_are_given_up() -> None:
    table = Table()
    table.step()
    table.beat(C, reading=reading(unmerged=[(100, EPOCH)]))
    assert table.hand[0][1] <= 100


@pytest.mark.parametrize("how", ["left", "silent", "restarted"])
def test_the_unmerged_blocks_of_a_leaver_are_shared_out_by_speed(how: str) -> None:
    table = Table()
    table.step()
    table.beat(C, reading=reading(unmerged=[(100, 500)]))
    if how == "left":
        table.hear(C, Left(incarnation=1))
    elif how == "restarted":
        table.beat(A, tokens_per_s=300.0, reading=reading([(0, 1)]))
        table.beat(C, incarnation=2)
    for second in range(round(GONE_S) + 10 if how == "silent" else 1):
        assert how != "silent" or second > GONE_S or table.hand[0] != (400, 500)
        table.beat(A, tokens_per_s=300.0, reading=reading([(0, 1)]))
        table.do(events.StepsDone(1, 10, 0.1))  # a learner that stands still takes no share
        table.wait(1)
    assert table.hand[0] == (400, 500)


def test_restarting_again_and_again_has_a_block_read_only_once_more() -> None:
    table, read = Table(), list[Span]()
    for incarnation in range(1, 9):
        read += table.step(100)
        table.beat(C, incarnation=incarnation, reading=reading(unmerged=[(100, 150)]))
        table.wait(1)
    assert [span for span in read if span[0] == 100] == [(100, 150)]


def test_merged_blocks_are_not_dealt_again_but_those_of_a_dead_learner_are() -> None:
    table = Table()
    table.step()
    table.do(*(events.FragmentInstalled(p, 0, 100) for p in (0, 1)))
    unmerged = table.step()
    table.wait(1)
    table.do(events.LearnerStopped("killed"), events.LearnerStarted())
    assert sliced(table.hand, 0, 10) == unmerged


def test_a_restarted_node_remembers_what_was_read_but_for_its_unmerged_blocks() -> None:
    table = Table()
    unmerged = table.step()
    table.beat(C, reading=reading(read=[(0, EPOCH)]))
    restarted = Table(table.node.save())
    assert list(Spans(span for _ in range(10) for span in restarted.step(1))) == unmerged


def test_a_heartbeat_tells_of_all_that_was_read_since_the_last_even_if_it_is_merged() -> None:
    table, read = Table(), list[Span]()
    table.beat(C, reading=reading(read=[(0, 1), (2, 3), (4, 5)]))
    for _ in range(5):
        read += table.step()
        table.do(*(events.FragmentInstalled(p, 0, 100) for p in (0, 1)))
        table.wait(1)
        assert table.node.state.reading and not table.node.state.reading.unmerged
        assert not Spans(unflattened(table.node.state.reading.read)).outside(read)


def test_a_liar_cannot_keep_the_learner_on_a_few_blocks() -> None:
    table = Table()
    for epoch in range(50):
        table.now += 0.01
        table.beat(A, reading=reading(read=[(epoch * EPOCH + 10, (epoch + 1) * EPOCH)]))
    read = [span for _ in range(100) for span in table.step()]
    assert len({block % EPOCH for span in read for block in range(*span)}) >= 980


def test_false_reports_take_bounded_room_and_leave_blocks_to_read() -> None:
    table = Table()
    for i in range(2 * SPANS_MAX):
        table.now += 0.02
        table.beat(A, reading=Reading((0, 2**53 - 1), (7,), (3 * i, 1)))
    assert len(table.node.save()["read"]) <= 2 * SPANS_MAX and size_of(table.step()) == 10
    with pytest.raises(PeerError):
        wire.unpack(wire.pack(make_heartbeat(reading=reading([(0, 1)] * 4))))


def test_a_heartbeat_grows_by_a_few_bytes_and_only_in_a_run_that_deals() -> None:
    table = Table()
    table.step()
    table.wait(1)
    plain = wire.pack(make_heartbeat())
    grown = wire.pack(make_heartbeat(reading=table.node.state.reading))
    assert b"reading" not in plain and len(grown) - len(plain) <= 36


def test_a_run_that_goes_on_from_an_earlier_one_first_reads_what_that_has_left() -> None:
    left = (SHARD_BLOCKS // 2, SHARD_BLOCKS)
    read_before = flattened([(0, left[0]), (left[1], EPOCH)])
    table = Table(deck=replace(DECK, read_before=read_before))
    read = [span for _ in range(20) for span in table.step()]
    assert size_of(read) == 200 and not Spans([left]).outside(read)
