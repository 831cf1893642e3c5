"""Reading a core does not change it, and the core does not change what was read."""

import inspect
from collections.abc import Callable
from typing import Any

import pytest
from cases import exhaustive
from protocol_builders import B, C, training

from p2pdiloco.core_reader import CoreReader
from p2pdiloco.node import Node
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import Action
from p2pdiloco.protocol.learning import pace
from p2pdiloco.simulation.recovery import simulate_adaptive_rounds, simulate_gossip
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.quorum.state import QuorumState

PLAIN_READS = [
    method
    for _, method in inspect.getmembers(CoreReader, inspect.isfunction)
    if len(inspect.signature(method).parameters) == 1
]


def read_all(node: Node) -> list[Any]:
    return [
        *(method(node.read) for method in PLAIN_READS),
        node.read.activity("others"),
        node.read.may_synchronize(B, 0),
        node.read.last_heard(),
        node.read.ready_heartbeats(),
    ]


@pytest.mark.parametrize("simulate", [exhaustive(simulate_adaptive_rounds), simulate_gossip])
def test_a_swarm_that_is_read_has_the_same_history_and_leaves_old_views_alone(
    simulate: Callable[[int], World], monkeypatch: pytest.MonkeyPatch
) -> None:
    unread = simulate(1).history()
    handle = Node.handle
    kept: dict[Node, tuple[list[Any], str]] = {}

    def handle_and_read(node: Node, event: events.Event, now: float) -> list[Action]:
        actions = handle(node, event, now)
        if not isinstance(event, events.MessageArrived | events.StepsDone):
            views = read_all(node)
            if node not in kept and node.state.merges:
                kept[node] = views, repr(views)
        return actions

    monkeypatch.setattr(Node, "handle", handle_and_read)
    assert simulate(1).history() == unread
    assert kept and all(repr(views) == then for views, then in kept.values())


def test_reading_leaves_no_term_or_speed_in_the_caches() -> None:
    script = training(B, C)
    script.wait(0.1)
    script.beat(B, step_s=0.01)
    script.beat(C, step_s=1.0)
    state = script.node.state
    assert isinstance(state, QuorumState)
    state.speed_caps.measured.clear()
    state.elections.terms.clear()
    read_all(script.node)
    assert not state.elections.terms and not state.speed_caps.measured
    pace.swarm_step_s(state)
    assert state.speed_caps.measured, "the core's own question does fill the cache"
