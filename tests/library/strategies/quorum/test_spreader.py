"""A peer with uplink to spare passes the merges on, so that the synchronizer uploads one copy."""

import pytest
from protocol_builders import BOOT, A, B, C, D, Script, head_of, make_record, training

from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import Action, Send
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.wire import Committed, Descendant
from p2pdiloco.strategies.quorum import spreading
from p2pdiloco.strategies.quorum.spreading import SPREAD_S, spreader_for
from p2pdiloco.strategies.quorum.strategy import QuorumStrategy

SLOW_MB_S = 0.002
OURS, THEIRS = make_record(synchronizer=A), make_record(synchronizer=B)
DUE_S = SPREAD_S + 3 * OURS.payload_bytes / SLOW_MB_S / 1e6 + 0.1


def slow_swarm(first_mb_s: float = 1.0) -> Script:
    payloads = Payloads(num_values=1000, density=0.1)
    script = training(B, C, D, adaptive=payloads)
    state = script.node.state
    state.uplink_mb_s, script.now = SLOW_MB_S, 0.5
    script.beat(B, C, D, uplink_mb_s=SLOW_MB_S)
    script.beat(BOOT, uplink_mb_s=first_mb_s, ready=False, is_owner=True, has_learner=False)
    return script


def spreader(script: Script) -> PeerId | None:
    return spreader_for(script.node.state, 1e6 * SLOW_MB_S)


def told(done: list[Action]) -> dict[PeerId, str | None]:
    sends = (action for action in done if isinstance(action, Send))
    return {s.peer: s.message.route for s in sends if isinstance(s.message, Committed)}


def commit(script: Script) -> list[Action]:
    assert isinstance(script.node.strategy, QuorumStrategy)
    script.node.strategy.synchronizer.announcer.announce(OURS, A)
    return script.do(events.Woke())


def apply(script: Script, sender: PeerId, message: Committed) -> list[Action]:
    script.hear(sender, message)
    return script.do(events.StateReached(0, 1, THEIRS.state_digest, THEIRS))


def test_the_synchronizer_tells_only_the_spreader() -> None:
    script = slow_swarm()
    assert told(commit(script) + script.wait(2.0)) == {BOOT: "stream"}


@pytest.mark.parametrize("first_mb_s", [8 * SLOW_MB_S, 0.0])
def test_a_spreader_needs_room_for_all_copies(first_mb_s: float) -> None:
    assert spreader(slow_swarm(first_mb_s)) is None


def test_a_member_may_be_the_spreader_but_not_one_that_is_still_joining() -> None:
    script = slow_swarm(0.0)
    script.now += 0.1
    script.beat(C, uplink_mb_s=1.0)
    script.beat(D, uplink_mb_s=2.0, ready=False)
    assert spreader(script) == C


def test_the_spreader_tells_all_others_at_once_when_it_holds_the_merge() -> None:
    done = apply(slow_swarm(), B, Committed(THEIRS, route="pass_on"))
    assert told(done) == dict.fromkeys((BOOT, C, D), "passed_on")


def test_only_the_synchronizer_can_ask_for_that() -> None:
    done = apply(slow_swarm(), C, Committed(THEIRS, route="pass_on"))
    assert "passed_on" not in told(done).values()


def test_those_whom_the_spreader_serves_tell_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spreading, "TREE_NODES_MAX", 2)
    assert told(apply(slow_swarm(), BOOT, Committed(THEIRS))), "without a tree, holders gossip"
    assert not told(apply(slow_swarm(), BOOT, Committed(THEIRS, route="passed_on")))


def test_the_spreader_is_asked_to_stream_to_all_others() -> None:
    leaves = tuple(Descendant(peer, 0) for peer in (B, C, D))
    done = commit(slow_swarm())
    assert told(done) == {BOOT: "stream"}
    assert Send(BOOT, Committed(OURS, route="stream", descendants=leaves)) in done


def test_a_spreader_that_passes_nothing_on_is_replaced_by_the_synchronizer() -> None:
    script = slow_swarm()
    commit(script)
    script.now += 1.0
    assert not told(script.beat(B, C, D))
    script.now += DUE_S
    script.beat(BOOT, ready=False, is_owner=True, has_learner=False)
    assert told(script.beat(B, C, D, uplink_mb_s=SLOW_MB_S)) == dict.fromkeys((B, C, D))
    assert spreader(script) is None


def test_one_member_that_lags_is_not_held_against_the_spreader() -> None:
    script = slow_swarm()
    commit(script)
    script.now += DUE_S
    script.beat(BOOT, ready=False, is_owner=True, has_learner=False)
    script.beat(B, C, uplink_mb_s=SLOW_MB_S, heads=(head_of(OURS), head_of(None, 1)))
    assert told(script.beat(D, uplink_mb_s=SLOW_MB_S)) == {D: None}
    assert spreader(script) == BOOT
