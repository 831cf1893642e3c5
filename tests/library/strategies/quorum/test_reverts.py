"""Resuming from before a false merge."""

import pytest
from protocol_builders import A, B, C, D, Script, attested_record, make_chain, protocol_4

from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.wire import Disputed
from p2pdiloco.strategies.quorum.reverts import REVERT_S


def convicted_for_v7() -> tuple[Script, list[Record]]:
    """B has made versions 2, 6 and 7 of eight."""
    script, records = protocol_4(B, C, D), []
    for maker in (C, B, C, C, C, B, B, C):
        records.append(attested_record(records[-1] if records else None, synchronizer=maker))
    script.node.state.registers[0].chain = make_chain(records)
    script.hear(D, Disputed(records[6]))
    assert actions.FetchRecords(A, 0, 0) in script.do(events.MergeAudited(records[6], "wrong"))
    return script, records


def offer(script: Script, records: list[Record], *versions: int) -> list[actions.Action]:
    snapshots = tuple(events.SnapshotInfo(v, records[v - 1].state_digest) for v in versions)
    return script.do(events.RecordsFetched(A, 0, tuple(records), snapshots))


@pytest.mark.parametrize(("snapshots", "kept"), [((8, 1), 1), ((8, 4), 5), ((8, 6), 6)])
def test_as_many_of_its_merges_are_undone_as_the_snapshots_allow(snapshots, kept) -> None:
    script, records = convicted_for_v7()
    [catch_up] = offer(script, records, *snapshots)
    assert isinstance(catch_up, actions.CatchUp) and catch_up.is_revert
    assert [*catch_up.vouching, *catch_up.records] == records[:kept]


def test_without_an_earlier_snapshot_the_fragment_goes_on_after_a_while() -> None:
    script, records = convicted_for_v7()
    assert offer(script, records, 8) == []
    script.wait(REVERT_S + 2)
    assert script.node.state.registers[0].revert is None
