"""Which snapshot a slow learner offers.

It has a last snapshot only if it has finished an update since it was first asked for one. A learner
that has stopped must therefore be asked for a new snapshot, or its steps would never be merged.
"""

import pytest
from protocol_builders import B, C, Script, issue, opened, training

from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import PrepareContribution
from p2pdiloco.protocol.signed.orders import Amendment, Finish

UPDATE_S = 10


def wait_among_fast_members(script: Script, seconds: int) -> None:
    for _ in range(seconds):
        script.wait(1.0)
        script.beat(B, C, step_s=0.01, tokens_per_s=10_000.0)


@pytest.mark.parametrize("rests_first", [False, True])
@pytest.mark.parametrize(("since_update_s", "is_in_update"), [(2, True), (UPDATE_S + 2, False)])
def test_at_the_end_only_a_learner_in_an_update_offers_its_last_snapshot(
    rests_first: bool, since_update_s: int, is_in_update: bool
) -> None:
    script = training(B, C, adaptive=Payloads(num_values=1000, density=None), decays=True)
    state = script.node.state
    wait_among_fast_members(script, UPDATE_S)
    script.do(events.StepsDone(1, 100, UPDATE_S))
    wait_among_fast_members(script, 1)
    near_end, finish = issue(Amendment(end_tokens=100), Finish())
    if rests_first:
        script.do(events.OrdersFound((near_end,)))
    assert state.learner.is_resting == rests_first
    script.do(events.OrdersFound((near_end, finish)))
    wait_among_fast_members(script, since_update_s - 1)
    assert state.stragglers.is_slow

    [asked] = [
        each for each in script.hear(B, opened(None)) if isinstance(each, PrepareContribution)
    ]
    assert asked.at_once == is_in_update
