"""The replay of `benchmarks.pacing.live`, on a made-up trace."""

import pytest

from benchmarks.pacing.parts import BURST_RATE, Schedule
from benchmarks.pacing.replay import POLICIES, Outcome, Replay, Trace

TRACE = Trace(quiet=[(0.13, 0.02)], syncing=[(0.2, 0.1)], sync_s=[3.2], step_s=0.25)


def replayed(policy: str) -> Outcome:
    schedule = Schedule.drawn("bursty", 1, 200.0)
    return Replay(TRACE, schedule, 0.3, BURST_RATE, schedule.seed).run(POLICIES[policy])


@pytest.mark.parametrize("policy", sorted(POLICIES.keys() - {"no sync", "fixed H"}))
def test_every_policy_but_fixed_puts_some_sync_off(policy: str) -> None:
    assert replayed(policy).periods != replayed("fixed H").periods
