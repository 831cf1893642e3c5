"""A failing reward pauses its node, and ends the run only if it fails everywhere, and for long."""

from collections.abc import Callable, Mapping
from math import inf

import pytest

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.outages import (
    PATIENCE_MAX_S,
    PATIENCE_MIN_S,
    REASON_CHARS_MAX,
    Outage,
    OutageWatch,
    Report,
    Tries,
)

OWNER, ANNA, BERT = map(PeerId, ("owner", "anna", "bert"))
NIGHT_S = 8 * 3600
STEP = 8 * 4


def night(
    outages: Mapping[PeerId, tuple[float, float]],
    is_present: Callable[[PeerId, int], bool] = lambda _peer, _now: True,
    *,
    fails_here: bool = False,
    invite: str | None = None,
) -> tuple[int, str] | None:
    """Plays a step each second, and returns when and why the run is given up. Each member's reward
    fails between the two times that `outages` gives."""
    nodes = {peer: Tries(8, 4) for peer in outages}
    watch = OutageWatch(OWNER, 0, 0.0)
    tokens = 0
    for now in range(NIGHT_S):
        present = {peer: node for peer, node in nodes.items() if is_present(peer, now)}
        for peer, node in present.items():
            begin, end = outages[peer]
            if begin <= now < end:
                node.failed(f"down at {peer}", STEP, now)
            elif not node.is_pausing(now):
                node.rewarded()
                tokens += 1
        reports = {peer: Report(invite or peer, node.outage) for peer, node in present.items()}
        verdict = watch.verdict(reports, tokens, now)
        if verdict and (fails_here or not verdict.needs_confirmation):
            return now, verdict.reason
    return None


def test_a_reward_that_has_never_worked_is_given_up_within_seconds_with_the_owners_error() -> None:
    assert night({ANNA: (0, inf), OWNER: (0, inf)}) == (9, "down at owner")


@pytest.mark.parametrize(("worked_s", "patience_s"), [(5, PATIENCE_MIN_S), (7200, PATIENCE_MAX_S)])
def test_a_reward_that_has_worked_may_be_down_for_minutes(worked_s: int, patience_s: float) -> None:
    assert night(dict.fromkeys((OWNER, ANNA), (worked_s, worked_s + patience_s))) is None
    ended_at, _ = night(dict.fromkeys((OWNER, ANNA), (worked_s, inf)))
    assert patience_s < ended_at - worked_s < 2 * patience_s


@pytest.mark.parametrize("broken", [OWNER, ANNA])
def test_one_members_fault_ends_nothing_even_if_the_other_drops_out_briefly(broken: PeerId) -> None:
    outages = {OWNER: (0, 0), ANNA: (0, 0), broken: (0, inf)}
    assert night(outages, lambda peer, now: peer == broken or not 9000 < now < 9900) is None


def test_the_claims_of_one_invite_end_nothing_without_a_second_witness() -> None:
    friends = dict.fromkeys((ANNA, BERT), (0, inf))
    assert night(friends, invite="anna") is None
    assert night(friends, invite="anna", fails_here=True)
    assert night(friends)


def test_a_resumed_run_is_not_given_up_for_tries_that_failed_before() -> None:
    watch = OutageWatch(OWNER, 0, 0.0)
    reports = {peer: Report(peer, Outage(20, "down")) for peer in (ANNA, BERT)}
    assert not any(watch.verdict(reports, 0, now) for now in range(3600))


def test_a_dead_reward_costs_a_night_few_tries() -> None:
    tries = Tries(8, 4)
    pauses = [tries.failed("down", STEP, now) for now in range(NIGHT_S)]
    assert len([*filter(None, pauses)]) < 30


def test_a_reward_within_each_step_prevents_any_pause() -> None:
    tries = Tries(8, 4)
    for now in range(10):
        assert tries.failed("a bad answer", STEP - 1, now) is None
        tries.rewarded()


def test_a_few_bad_rows_do_not_pause_a_run_with_tiny_steps() -> None:
    tries = Tries(1, 2)
    assert not any(tries.failed("a bad row", 2, now) for now in range(3))


def test_any_reason_can_be_reported() -> None:
    tries = Tries(8, 4)
    tries.failed("\x1b[2J" * 1000, STEP, 0.0)
    assert tries.outage.reason.isprintable() and len(tries.outage.reason) == REASON_CHARS_MAX
