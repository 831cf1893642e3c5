"""How the next merge spreads through a swarm too large for its synchronizer to serve everybody."""

import pytest
from protocol_builders import (
    BOOT,
    B,
    C,
    Script,
    committed,
    head_of,
    make_record,
    make_records,
    training,
)

from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import Action, CatchUp, FetchRecords, Send
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import ALL_TO_ALL_MAX, FANOUT
from p2pdiloco.protocol.state_fetcher import DONORS_MAX
from p2pdiloco.protocol.wire import Committed
from p2pdiloco.strategies.quorum.follower import MAKER_NEWS_S, NEWS_S

CROWD = tuple(PeerId(f"peer{i:02d}") for i in range(ALL_TO_ALL_MAX + 6))
NEXT = make_record(synchronizer=CROWD[0])
HEADS = (head_of(NEXT), head_of(None, 1))


def crowd() -> Script:
    """A node in a large swarm, some time after its first heartbeats."""
    script = training(*CROWD)
    script.now = 1.0
    return script


def told(done: list[Action]) -> set[PeerId]:
    return {a.peer for a in done if isinstance(a, Send) and a.message == Committed(NEXT)}


def asked(done: list[Action]) -> list[FetchRecords]:
    return [a for a in done if isinstance(a, FetchRecords)]


def reached(script: Script) -> list[Action]:
    return script.do(events.StateReached(0, 1, NEXT.state_digest, NEXT))


def maker_and_another(script: Script) -> tuple[PeerId, PeerId]:
    """The synchronizer of the next merge, as everybody knows, and somebody else."""
    maker = script.node.state.synchronizer_of(script.node.state.registers[0])[0]
    assert maker
    return maker, next(peer for peer in CROWD if peer != maker)


def test_a_record_is_passed_on_by_those_who_have_its_payload() -> None:
    script = crowd()
    first = script.do(committed(CROWD[5], NEXT))
    assert isinstance(first[-1], CatchUp) and not told(first)
    others = told(reached(script))
    assert 1 <= len(others) <= FANOUT and not others & {CROWD[0], CROWD[5]}


def test_in_a_small_swarm_nothing_is_passed_on() -> None:
    script = training(B, C)
    script.do(committed(B, NEXT))
    assert not told(reached(script))


def test_the_one_who_told_us_is_asked_first_and_the_synchronizer_last() -> None:
    script = crowd()
    script.beat(*CROWD[6:9], heads=HEADS)
    (catch_up,) = [a for a in script.do(committed(CROWD[5], NEXT)) if isinstance(a, CatchUp)]
    teller, *holders, maker, _ = catch_up.donors
    assert (teller, maker) == (CROWD[5], CROWD[0])
    assert set(holders) == set(CROWD[6:9])
    assert len(catch_up.donors) <= DONORS_MAX


def test_whoever_hears_of_the_next_version_waits_to_be_told() -> None:
    script = crowd()
    maker, other = maker_and_another(script)
    assert not asked(script.beat(other, maker, heads=HEADS))
    script.now += NEWS_S + 0.1
    assert not asked(script.beat(maker, heads=HEADS)), "it has enough to serve"
    assert asked(script.beat(other, heads=HEADS)) == [FetchRecords(other, 0, 0)]


def test_in_the_end_the_synchronizer_itself_is_asked() -> None:
    script = crowd()
    maker, other = maker_and_another(script)
    script.beat(other, heads=HEADS)
    script.now += MAKER_NEWS_S + 0.1
    assert asked(script.beat(maker, heads=HEADS)) == [FetchRecords(maker, 0, 0)]


def test_who_is_further_behind_asks_at_once() -> None:
    script = crowd()
    ahead = (head_of(make_records(2)[-1]), head_of(None, 1))
    assert asked(script.beat(CROWD[3], heads=ahead)) == [FetchRecords(CROWD[3], 0, 0)]


@pytest.mark.parametrize("num_members", range(2, ALL_TO_ALL_MAX + 1))
def test_on_slow_links_the_holders_double_and_the_bootstrap_peer_is_served_last(
    num_members: int,
) -> None:
    members, mb_s = CROWD[:num_members], 0.002
    record = make_record(tokens=dict.fromkeys(members, 100), synchronizer=members[-1])
    copy_s, everybody = record.payload_bytes / mb_s / 1e6, {*members, BOOT}

    def turns_of(me: PeerId) -> list[PeerId]:
        others = sorted(everybody - {me})
        payloads = Payloads(num_values=1000, density=0.1)
        script = training(*others, me=me, adaptive=payloads, rules="0.4")
        script.node.state.uplink_mb_s = mb_s
        script.now = 0.5
        script.beat(*others, uplink_mb_s=mb_s)
        script.node.strategy.synchronizer.announcer.announce(record, record.synchronizer)
        done = script.do(events.Woke()) + script.wait(4 * copy_s)
        return [a.peer for a in done if isinstance(a, Send) and a.message == Committed(record)]

    holders = {record.synchronizer: iter(turns_of(record.synchronizer))}
    while holders.keys() != everybody:
        assert BOOT not in holders
        served = {next(turns, record.synchronizer) for turns in holders.values()} - holders.keys()
        assert len(served) == min(len(holders), len(everybody) - len(holders))
        holders |= {peer: iter(turns_of(peer)) for peer in sorted(served)}
