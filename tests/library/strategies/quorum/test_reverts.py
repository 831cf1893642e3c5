"""Resuming from before a false merge, and keeping out the work of flagged members."""

import pytest
from protocol_builders import (
    BOOT,
    A,
    B,
    C,
    D,
    Script,
    head_of,
    make_chain,
    make_record,
    make_records,
    training,
)

from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH, Record
from p2pdiloco.protocol.suspicion import Accusation
from p2pdiloco.protocol.wire import Disputed
from p2pdiloco.strategies.quorum import offers
from p2pdiloco.strategies.quorum.reverts import REVERT_S, USURPED_WINDOW


def convicted_for_v7() -> tuple[Script, list[Record]]:
    """B has made versions 2, 6 and 7 of eight."""
    script, records = training(B, C, D), []
    for maker in (C, B, C, C, C, B, B, C):
        records.append(make_record(records[-1] if records else None, synchronizer=maker))
    script.node.state.registers[0].chain = make_chain(records)
    script.hear(D, Disputed(records[6]))
    assert actions.FetchRecords(A, 0, 0) in script.do(events.MergeAudited(records[6], "wrong"))
    return script, records


def offer(script: Script, records: list[Record], *versions: int) -> list[actions.Action]:
    snapshots = tuple(events.SnapshotInfo(v, records[v - 1].state_digest) for v in versions)
    return script.do(events.RecordsFetched(A, 0, tuple(records), snapshots))


def catch_ups(done: list[actions.Action]) -> list[actions.CatchUp]:
    return [action for action in done if isinstance(action, actions.CatchUp)]


@pytest.mark.parametrize(("snapshots", "kept"), [((8, 1), 1), ((8, 4), 5), ((8, 6), 6)])
def test_as_many_of_its_merges_are_undone_as_the_snapshots_allow(snapshots, kept) -> None:
    script, records = convicted_for_v7()
    [catch_up] = catch_ups(offer(script, records, *snapshots))
    assert catch_up.is_revert
    assert [*catch_up.vouching, *catch_up.records] == records[:kept]


def test_without_an_earlier_snapshot_the_fragment_goes_on_after_a_while() -> None:
    script, records = convicted_for_v7()
    assert offer(script, records, 8) == []
    script.wait(REVERT_S + 2)
    assert script.node.state.registers[0].revert is None


# -------------------------------------------------------------------- usurped lineages

NEWCOMER = PeerId("newcomer")


def holding(records: list[Record]) -> Script:
    """A node on this lineage of fragment 0. It has flagged D, who is absent and stays so."""
    script = training(B, C, D)
    script.wait(10.0)
    script.node.state.faulty[D] = Accusation("it is harmful")
    script.node.state.registers[0].chain = make_chain(records)
    return script


def usurped(trunk: list[Record], num_alone: int = REVERT_DEPTH, num_after: int = 0) -> list[Record]:
    """Returns the merges that D makes alone after the trunk, and those of B and C on top."""
    head = trunk[-1] if trunk else None
    alone = make_records(num_alone, head, tokens={D: 200}, synchronizer=D, is_witnessed=False)
    return alone + make_records(num_after, alone[-1])


def judged(script: Script, donor: PeerId, records: list[Record]) -> offers.Judgement:
    page = events.RecordsFetched(donor, 0, tuple(records), ())
    return offers.judge(script.node.state, page, script.node.strategy.fetcher.check.rivals)


def announce(script: Script, peer: PeerId, records: list[Record]) -> list[actions.Action]:
    """Lets a heartbeat's period pass, in which the peer stands on this lineage of fragment 0."""
    heads = (head_of(records[-1] if records else None), head_of(None, 1))
    return script.beat(peer, heads=heads) + script.wait(1.1)


@pytest.mark.parametrize("donor", [B, NEWCOMER, BOOT, D])
@pytest.mark.parametrize("num_held", [0, 3, USURPED_WINDOW])
@pytest.mark.parametrize("num_after", [0, 2], ids=["as it is", "under witnessed merges"])
def test_a_lagging_node_takes_a_usurped_continuation_from_nobody(
    donor: PeerId, num_held: int, num_after: int
) -> None:
    trunk = make_records(num_held)
    judgement = judged(holding(trunk), donor, usurped(trunk, num_after=num_after))
    assert judgement == offers.Refuse("its lineage rests on a faulty member")


def test_a_lagging_node_follows_once_the_others_have_made_most_of_what_it_lacks() -> None:
    trunk = make_records(3)
    rest = usurped(trunk, num_after=REVERT_DEPTH)
    assert judged(holding(trunk), B, rest) == offers.Follow(tuple(rest))


@pytest.mark.parametrize("num_shared", [3, 40], ids=["most of all", "most of the rest"])
def test_a_node_that_could_not_undo_usurped_merges_returns_to_one_that_lags(num_shared) -> None:
    trunk = make_records(num_shared)
    lineage = trunk + usurped(trunk, num_after=1)
    script = holding(lineage)
    register = script.node.state.registers[0]
    script.wait(REVERT_S + 3)
    assert register.revert is None, "nobody had an earlier state"

    announce(script, C, trunk)
    assert register.revert

    def answer(donor: PeerId, records: list[Record]) -> list[actions.CatchUp]:
        register.asked = donor
        snapshot = events.SnapshotInfo(records[-1].version, records[-1].state_digest)
        return catch_ups(script.do(events.RecordsFetched(donor, 0, tuple(records), (snapshot,))))

    assert not answer(A, lineage) and not answer(BOOT, lineage)
    assert not answer(NEWCOMER, trunk[:-1]), "that would lose more than is needed"
    [catch_up] = answer(C, trunk)
    assert catch_up.is_revert and [*catch_up.vouching, *catch_up.records] == trunk


@pytest.mark.parametrize(
    ("peer", "num_alone", "num_after"),
    [(D, REVERT_DEPTH, 0), (C, REVERT_DEPTH, REVERT_DEPTH), (C, USURPED_WINDOW + 1, 0)],
    ids=["it is flagged", "it will follow", "it is too far behind"],
)
def test_not_every_lagging_member_is_returned_to(peer, num_alone: int, num_after: int) -> None:
    trunk = make_records(40)
    script = holding(trunk + usurped(trunk, num_alone, num_after))
    script.wait(REVERT_S + 3)
    script.node.state.proofs[D] = make_record(synchronizer=D)  # It stays flagged if it speaks.
    announce(script, peer, trunk)
    assert script.node.state.registers[0].revert is None


def test_a_lagging_member_that_serves_nothing_holds_up_the_fragment_ever_more_seldom() -> None:
    trunk = make_records(40)
    script = holding(trunk + usurped(trunk))
    script.node.state.proofs[D] = make_record(synchronizer=D)
    while script.now < 10 * REVERT_S:
        announce(script, C, trunk)
    assert sum("is being reverted" in note for note in script.notes) == 3
