"""One node at the end of a run."""

import json
import random
from pathlib import Path
from typing import Any

import pytest
from cases import exhaustive
from protocol_builders import (
    BOOT,
    B,
    C,
    Script,
    heads_at,
    issue,
    make_heartbeat,
    make_records,
    training,
)

from p2pdiloco.node import Node
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.end_stages import TRANSITIONS, EndCause, EndStage
from p2pdiloco.protocol.ending import ABSENT_S, ALONE_S, MISSING_S, STRAGGLERS_S, is_confirmed
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Amendment, Finish, Revocation
from p2pdiloco.protocol.state import Condition
from p2pdiloco.protocol.state_fetcher import may_follow
from p2pdiloco.protocol.suspicion import Accusation
from p2pdiloco.protocol.wire import Left, Seal

DONE = {"is_ending": True, "is_drained": True}


def ending(*peers: PeerId) -> Script:
    script = training(*peers)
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
    assert is_confirmed(script.node.state) and "confirmed" in script.node.save()


def test_a_member_that_is_still_auditing_is_waited_for_but_not_for_ever() -> None:
    took_s = finishes_after_s(ending(B, C), bert=DONE, cleo={"is_ending": True})
    assert STRAGGLERS_S < took_s < STRAGGLERS_S + 10


def test_a_member_that_fell_silent_is_waited_for_a_while() -> None:
    assert ABSENT_S < finishes_after_s(ending(B, C), bert=DONE) < ABSENT_S + 15


def test_so_is_one_that_was_discovered_and_never_heard() -> None:
    script = ending(B)
    script.do(events.PeersFound((C,)))
    assert ABSENT_S < finishes_after_s(script, bert=DONE) < ABSENT_S + 15


def test_the_nodes_that_are_waited_for_are_named() -> None:
    script = ending(B, C)
    for _ in range(3):
        script.wait(1.0)
        script.beat(B, **DONE)
        script.beat(C, name="kitchen", is_ending=True)
        script.beat(BOOT, is_owner=True, has_learner=False, is_ending=True)
    awaited = "kitchen (cleo) and the owner"
    assert script.node.ending.explanation == f"waiting for {awaited} to confirm this model"


def test_a_node_alone_says_that_nobody_confirmed_its_model() -> None:
    script = ending()
    assert finishes_after_s(script) >= ALONE_S
    assert script.node.ending.explanation.startswith("no other node could confirm")


def test_only_the_bootstrap_peer_can_seal() -> None:
    script = ending(B)
    script.now += 0.1
    script.beat(B, is_sealed=True, **DONE)
    assert script.node.state.end.sealed_by is None
    script.beat(BOOT, is_sealed=True, **DONE)
    assert script.node.state.end.sealed_by == BOOT


def test_a_sealed_model_is_followed_although_the_owners_learner_is_flagged() -> None:
    script = ending(B)
    state = script.node.state
    script.beat(BOOT, is_sealed=True, **DONE)
    state.faulty[BOOT] = Accusation("its contributions are noise")
    assert may_follow(state, BOOT) and not may_follow(state, B)


def test_the_learner_pauses_at_the_end_and_resumes_when_it_moves() -> None:
    script = training(B, version=1)
    near, never = issue(Amendment(end_tokens=200), Amendment(end_tokens=0))
    assert actions.PauseLearner(True) in script.do(events.OrdersFound((near,)))
    assert actions.PauseLearner(False) in script.do(events.OrdersFound((never,)))
    assert script.node.condition is Condition.TRAINING


END = Amendment(end_tokens=200)


def bootstrap_peer(is_owner: bool = True) -> Script:
    """It has heard the friend C."""
    script = training(version=1, is_owner=is_owner)
    script.beat(C, name="cleo", heads=script.node.state.heads)
    script.wait(2.0)
    return script


def ends_within(script: Script, seconds: float, **friend: Any) -> bool:
    script.do(events.OrdersFound(tuple(issue(END))))
    for _ in range(int(seconds)):
        script.wait(1.0)
        if friend:
            script.beat(C, heads=script.node.state.heads, **friend)
    return script.node.ending.is_finished


def restart(script: Script) -> None:
    state, saved = script.node.state, json.loads(json.dumps(script.node.save()))
    chains, rng = [register.chain for register in state.registers], random.Random(0)
    script.node = Node(
        state.config, state.signer, rng, script.now, chains, saved, orders=state.orders
    )


@pytest.mark.parametrize("is_at_end", [exhaustive(False), True])
@pytest.mark.parametrize("absence", ["silence", exhaustive("clock jump"), exhaustive("restart")])
def test_an_owner_who_was_away_waits_until_a_friend_confirms(absence: str, is_at_end: bool) -> None:
    script = bootstrap_peer()
    if is_at_end:
        ends_within(script, 60)
    if absence == "restart":
        restart(script)
    script.now += 10 * MISSING_S * (absence == "clock jump")
    assert not ends_within(script, 900) and not is_confirmed(script.node.state)
    assert script.node.ending.awaited == [C]
    assert "cleo" in script.notes[-1] and "p2pdiloco finish" in script.notes[-1]
    assert not ends_within(script, 30, is_ending=True), "she gets time to compare"
    assert ends_within(script, 8, **DONE) and is_confirmed(script.node.state)


@pytest.mark.parametrize("is_ordered", [exhaustive(False), True])
def test_an_owner_who_goes_on_without_a_friend_is_told_and_seals_nothing(is_ordered: bool) -> None:
    script = bootstrap_peer()
    script.do(events.InvitesListed({C: "my sister"}))
    assert not ends_within(script, 60)
    if is_ordered:
        script.do(events.OrdersFound(tuple(issue(END, Finish()))))
    assert ends_within(script, 8 if is_ordered else MISSING_S)
    assert script.node.ending.explanation.endswith("my sister may hold another")
    assert not (script.node.ending.is_final or script.node.state.end.sealed_by)


@pytest.mark.parametrize("friend", ["has left", "is revoked"])
def test_an_owner_who_misses_nobody_ends_at_once_and_claims_no_confirmation(friend: str) -> None:
    script = bootstrap_peer()
    if friend == "has left":
        script.hear(C, Left(incarnation=1))
    script.wait(60)
    if friend == "is revoked":
        script.do(events.OrdersFound(tuple(issue(END, Revocation((C,))))))
    for _ in range(2):
        assert ends_within(script, 8) and script.node.state.end.sealed_by
        assert not is_confirmed(script.node.state)
        restart(script)


def test_a_friend_who_leaves_with_another_final_model_is_missed() -> None:
    script = bootstrap_peer()
    script.beat(C, **DONE)
    script.hear(C, Left(incarnation=1))
    assert not ends_within(script, 200) and script.node.ending.awaited == [C]


def test_only_the_owners_node_waits_for_missing_partners() -> None:
    script = bootstrap_peer(is_owner=False)
    assert ends_within(script, ALONE_S + 10)
    assert script.node.ending.missing == [C] and not script.node.ending.is_final


@pytest.mark.parametrize("was_confirmed", [False, True])
def test_a_confirmed_model_gives_way_only_to_a_lineage_at_the_end(was_confirmed: bool) -> None:
    script = training(B, version=1)
    state = script.node.state
    script.do(events.OrdersFound(tuple(issue(END))))
    agreeing = {"bert": DONE | {"heads": state.heads}} if was_confirmed else {}
    finishes_after_s(script, **agreeing)
    short = tuple(head._replace(tokens_total=END.end_tokens - 1) for head in state.heads)
    script.beat(C, is_ending=True, heads=short)
    assert may_follow(state, C) != was_confirmed
    script.wait(1.0)
    script.beat(C, heads=state.heads)
    assert may_follow(state, C)


def test_the_architecture_shows_every_transition() -> None:
    page = (Path(__file__).parents[3] / "ARCHITECTURE.md").read_text()
    for cause in EndCause:
        sources = [stage for stage in EndStage if cause in TRANSITIONS[stage]]
        [target] = {TRANSITIONS[stage][cause] for stage in sources}
        names = ", ".join(stage.name for stage in sources)
        assert f"| {names} | {cause.name} | {target.name} |" in page


def sealed(script: Script, **fields: Any) -> list[actions.Action]:
    """The bootstrap peer has sealed version 9."""
    heads = heads_at([make_records(9, fragment=p) for p in (0, 1)])
    script.now += 0.1
    return script.beat(
        BOOT,
        **{"is_owner": True, "has_learner": False, "is_sealed": True, "heads": heads}
        | DONE
        | fields,
    )


def test_a_seal_ends_the_run_until_a_later_order_moves_the_end() -> None:
    script = training(B, version=1)
    orders = issue(Amendment(end_tokens=1500), Revocation((C,)), Amendment(end_tokens=9000))
    script.do(events.OrdersFound(tuple(orders[:1])))
    assert actions.PauseLearner(True) in sealed(script, last_order=1)
    script.wait(60)
    restart(script)
    script.do(events.OrdersFound(tuple(orders[:2])))
    assert script.node.state.is_ending and script.node.read.progress().lacks_final_model
    assert actions.PauseLearner(False) in script.do(events.OrdersFound(tuple(orders)))
    assert actions.PauseLearner(True) not in sealed(script, last_order=2)


def test_a_seal_ends_no_heavier_lineage_and_no_member_can_claim_one() -> None:
    script = training(B, version=10)
    sealed(script)
    script.beat(B, is_sealed=True, heads=script.node.state.heads, **DONE)
    assert not script.node.state.is_ending


def test_a_seal_is_forgotten_if_the_bootstrap_peer_trains_on() -> None:
    script = training(B)
    sealed(script)
    script.hear(BOOT, make_heartbeat(1, is_owner=True, has_learner=False))
    assert script.node.state.is_ending, "that heartbeat was older than the seal"
    script.now += 1
    assert actions.PauseLearner(False) in script.beat(BOOT, is_owner=True, has_learner=False)


@pytest.mark.parametrize("news", ["heartbeat", "seal"])
def test_a_node_remembers_that_the_owner_has_its_model_until_it_hears_otherwise(news: str) -> None:
    script = ending(B)
    finishes_after_s(script, bert=DONE)
    assert not script.node.read.progress().is_delivered
    if news == "seal":
        script.do(events.SealFound(Seal(script.node.state.heads, 1)))
    else:
        script.beat(BOOT, is_owner=True, has_learner=False, **DONE)
    restart(script)
    script.wait(1.0)
    assert script.node.read.progress().is_delivered
    script.beat(BOOT, is_owner=True, has_learner=False, is_ending=True)
    assert not script.node.read.progress().is_delivered


def test_a_seal_from_before_the_start_of_the_core_counts() -> None:
    script = training()
    seal = Seal(heads_at([make_records(9, fragment=p) for p in (0, 1)]), 0)
    assert actions.PauseLearner(True) in script.do(events.SealFound(seal))
