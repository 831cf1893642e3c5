"""Whom a node takes to be faulty."""

from protocol_builders import B, C, D, training

from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.suspicion import Suspicion

AGAINST_D = (Suspicion(D, "harmful"),)


def test_a_member_is_named_while_enough_suspect_it() -> None:
    script = training(B, C, D)
    for suspicions, flagged in ((AGAINST_D, [D]), ((), [])):
        script.wait(0.1)
        script.beat(B, C, suspicions=suspicions)
        script.wait(1.0)
        assert list(script.node.state.faulty) == flagged


def test_the_first_members_that_a_node_hears_are_no_majority() -> None:
    script = training()
    script.do(events.PeersFound((B, C, D, *map(PeerId, "efgh"))))
    script.beat(B, C, suspicions=AGAINST_D)
    script.wait(2.0)
    assert not script.node.state.faulty
