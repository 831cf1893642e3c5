"""One node at the end of a run."""

from typing import Any

from protocol_builders import BOOT, B, C, Script, issue, protocol_4

from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ending import ABSENT_S, ALONE_S, STRAGGLERS_S
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.orders import Amendment, Finish
from p2pdiloco.protocol.state import Condition

DONE = {"is_ending": True, "is_drained": True}


def ending(*peers: PeerId) -> Script:
    script = protocol_4(*peers)
    assert actions.PauseLearner(True) in script.do(events.OrdersFound(tuple(issue(Finish()))))
    return script


def finishes_after_s(script: Script, **heartbeats: dict[str, Any]) -> float:
    while script.node.condition is Condition.FINISHING:
        assert script.now < 2 * STRAGGLERS_S
        script.wait(1.0)
        for peer, fields in heartbeats.items():
            script.beat(PeerId(peer), **fields)
    assert script.node.condition is Condition.FINISHED
    return script.now


def test_a_node_finishes_soon_after_all_agree_and_remembers_that() -> None:
    script = ending(B, C)
    assert finishes_after_s(script, bert=DONE, cleo=DONE) < 8
    assert script.node.ending.is_confirmed and "confirmed" in script.node.save()


def test_a_member_that_is_still_auditing_is_waited_for_but_not_for_ever() -> None:
    took_s = finishes_after_s(ending(B, C), bert=DONE, cleo={"is_ending": True})
    assert STRAGGLERS_S < took_s < STRAGGLERS_S + 10


def test_a_member_that_fell_silent_is_waited_for_a_while() -> None:
    assert ABSENT_S < finishes_after_s(ending(B, C), bert=DONE) < ABSENT_S + 15


def test_so_is_one_that_was_discovered_and_never_heard() -> None:
    script = ending(B)
    script.do(events.PeersFound((C,)))
    assert ABSENT_S < finishes_after_s(script, bert=DONE) < ABSENT_S + 15


def test_a_node_alone_says_that_nobody_confirmed_its_model() -> None:
    script = ending()
    assert finishes_after_s(script) > ALONE_S
    assert script.node.ending.explanation.startswith("no other node could confirm")


def test_only_the_first_peer_can_seal() -> None:
    script = ending(B)
    script.now += 0.1
    script.beat(B, is_sealed=True, **DONE)
    assert script.node.state.end.sealed_by is None
    script.beat(BOOT, is_sealed=True, **DONE)
    assert script.node.state.end.sealed_by == BOOT


def test_the_learner_pauses_at_the_end_and_resumes_when_it_moves() -> None:
    script = protocol_4(B, version=1)
    near, never = issue(Amendment(end_tokens=200), Amendment(end_tokens=0))
    assert actions.PauseLearner(True) in script.do(events.OrdersFound((near,)))
    assert actions.PauseLearner(False) in script.do(events.OrdersFound((never,)))
    assert script.node.condition is Condition.TRAINING
