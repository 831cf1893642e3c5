"""Heartbeats spare a slow link, without hiding a death or delaying a round."""

from collections import Counter

import pytest
from protocol_builders import TIMES, B, C, D, Script, training

from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import Send
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import STRETCH_MAX, SUSPECT_MIN_S
from p2pdiloco.protocol.wire import Heartbeat

SLOW, FAST = 0.015, 1.0


def swarm(own_mb_s: float) -> Script:
    script = training(B, C, D)
    state = script.node.state
    state.uplink_mb_s = own_mb_s
    return script


def beats(script: Script, seconds: int, their_mb_s: float) -> Counter[PeerId]:
    counts: Counter[PeerId] = Counter()
    for _ in range(seconds):
        script.now += 0.5
        script.beat(B, C, D, uplink_mb_s=their_mb_s, step_s=0.0)
        script.now += 0.5
        sends = (a for a in script.everything(events.Woke()) if isinstance(a, Send))
        counts.update(send.peer for send in sends if isinstance(send.message, Heartbeat))
    return counts


@pytest.mark.parametrize(
    ("own", "theirs", "expected"),
    [(SLOW, FAST, 4), (FAST, SLOW, 4), (0.064, FAST, 12), (0, 0, 12), (SLOW, 0, 4)],
)
def test_the_slower_end_sets_the_period(own: float, theirs: float, expected: int) -> None:
    assert beats(swarm(own), 12, theirs) == dict.fromkeys((B, C, D), expected)


def test_a_slow_peer_may_miss_as_many_heartbeats_as_any() -> None:
    script = swarm(FAST)
    beats(script, 3, SLOW)
    script.wait(STRETCH_MAX * SUSPECT_MIN_S - 1)
    assert script.node.state.is_alive(B)
    script.wait(1.0)
    assert not script.node.state.is_alive(B)


def test_the_synchronizer_of_a_due_fragment_gets_every_heartbeat() -> None:
    script = swarm(SLOW)
    beats(script, 3, FAST)
    state = script.node.state
    leaders = {state.elections.next_term(register).synchronizer for register in state.registers} - {
        state.me
    }
    for register in state.registers:
        register.steps = 2 * TIMES.inner_steps
    assert leaders and {p for p, n in beats(script, 6, FAST).items() if n == 6} == leaders
