"""Records name the amendment under which they were made."""

import pytest
from protocol_builders import B, issue, make_chain, make_record, training

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.signed.orders import Amendment, Finish
from p2pdiloco.strategies.quorum.auditor import check_new

FIRST, SECOND, LATER, FINISH = issue(
    Amendment(0.1), Amendment(0.2), Amendment(0.3, from_version=9), Finish()
)


def test_a_record_brings_its_amendment_to_a_node_that_missed_the_order() -> None:
    node = training(B).node
    check_new(node.strategy.fetcher.auditor, make_chain(), [make_record(amendment=SECOND)])
    assert node.state.orders and node.state.orders.orders == [SECOND]


@pytest.mark.parametrize(
    ("amendment", "words"),
    [(None, "goes back"), (FIRST, "goes back"), (LATER, "not apply"), (FINISH, "not apply")],
    ids=["none", "an earlier one", "too soon", "no amendment"],
)
def test_a_record_under_the_wrong_order_is_refused(amendment, words: str) -> None:
    auditor, parent = training(B).node.strategy.fetcher.auditor, make_record(amendment=SECOND)
    with pytest.raises(PeerError, match=words):
        check_new(auditor, make_chain([parent]), [make_record(parent, amendment=amendment)])
