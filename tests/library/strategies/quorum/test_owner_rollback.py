"""Only a lineage that descends from the owner's target is followed."""

from dataclasses import replace

import pytest
from protocol_builders import GENESIS, issue, make_log, make_node, make_record, make_records

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import rollback
from p2pdiloco.protocol.signed.orders import Amendment, Rollback, Target
from p2pdiloco.protocol.wire import Head
from p2pdiloco.strategies.quorum.reverts import check_epoch, ordered_part
from p2pdiloco.strategies.quorum.state import QuorumState

OLD = tuple(make_records(4))
TARGET = OLD[1]
ORDERS = issue(
    Amendment(0.1, from_version=99), Rollback((Target(2, TARGET.digest),) * len(GENESIS))
)
NEW = make_record(TARGET, epoch=2)


@pytest.fixture
def node() -> QuorumState:
    state = make_node().state
    assert isinstance(state, QuorumState)
    state.orders = make_log(*ORDERS)
    return state


def test_a_heavier_lineage_is_followed_only_up_to_the_target(node: QuorumState) -> None:
    assert ordered_part(node, 0, OLD) == OLD[:2]
    assert ordered_part(node, 0, OLD[2:]) is ordered_part(node, 0, ()) is None
    assert ordered_part(node, 0, (TARGET, NEW)) == (TARGET, NEW)


def test_an_epoch_without_an_order_is_not_followed(node: QuorumState) -> None:
    claimed = make_record(OLD[-1], epoch=9)
    assert ordered_part(node, 0, (claimed,)) is None
    assert not rollback.allows(node, 0, Head(5, claimed.digest, 10**9, 10**9, 9))
    node.orders = make_log()
    assert ordered_part(node, 0, (TARGET, NEW)) is None


def test_an_epoch_begins_only_at_the_target_of_its_order(node: QuorumState) -> None:
    check_epoch(node, TARGET, NEW)
    check_epoch(node, None, make_record(NEW, epoch=2))
    sibling = make_record(OLD[0], branch="other")
    for parent, record in (
        (OLD[-1], make_record(OLD[-1], epoch=2)),
        (None, make_record(sibling, epoch=2)),
        (None, make_record(epoch=2)),
        (TARGET, make_record(TARGET, epoch=1)),
        (NEW, make_record(NEW)),
    ):
        with pytest.raises(PeerError):
            check_epoch(node, parent, record)


def test_an_earlier_amendment_applies_from_the_target_on() -> None:
    assert make_log(ORDERS[0]).amendment_for(3) is None
    assert make_log(*ORDERS).amendment_for(3) == ORDERS[0]


def test_a_run_that_is_not_robust_ignores_the_order(node: QuorumState) -> None:
    node.config = replace(node.config, is_robust=False)
    assert ordered_part(node, 0, OLD) == OLD
