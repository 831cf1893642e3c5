"""Plans the rounds of an RL run, whose learners wait for each merge.

H is the number of minibatches in a learner's share, and the rollouts determine the period. So only
the density is left to plan. Payloads are dense if a round's uploads then take a small part of the
RL step. Otherwise they are as dense as fits that part; see `link_budget.py`. Values that are not
sent arrive late, so the density never falls below the run's own setting.

A step needs every learner, so this plan counts none as slow, and lets none sit out.
"""

import math
from dataclasses import dataclass

from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning import adaptive
from p2pdiloco.planning.adaptive import Measurements, Payloads, RoundPlan
from p2pdiloco.planning.link_budget import DENSE, FLIGHT_SHARE, LinkBudget, mbit_s_of

WAIT_SHARE = 0.15
"""The uploads of a round may take this share of the time for a step's rollouts and learning."""
WAIT_MIN_S = 2.0
"""The uploads may always take this long, which is what dispatching a step costs anyway."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutPlan(RoundPlan):
    """The plan of an RL run. `work_s` is the time from a merge until the next round opens."""

    work_s: float

    @property
    def period_s(self) -> float:
        return self.work_s + max(self.sync_s, self.wait_s)

    @property
    def slow_step_s(self) -> float:
        """Infinite, because a round opens only after the shares, and so waits for every learner."""
        return math.inf

    @property
    def grace_s(self) -> float:
        return adaptive.SLOW_RATIO * self.pace_s + adaptive.GRACE_MARGIN_S


def plan_waits(
    times: SyncTimes, payloads: Payloads, measured: Measurements, num_members: int, work_s: float
) -> RolloutPlan:
    """Plans an RL round. `work_s` is the time from a merge to the next round; 0 if unknown."""
    budget = LinkBudget(
        num_values=payloads.num_values,
        largest_share=1.0,
        num_fragments=1,
        num_members=num_members,
        has_spreader=False,
    )
    uplink = min(adaptive.slowest_awaited(measured), measured.own_uplink or math.inf)
    size = payloads.dense_bytes or payloads.num_values
    density = None
    reason = "the codec is dense"
    # `LinkBudget` returns a period of which the uploads take `FLIGHT_SHARE`. We need their time.
    wait_s = FLIGHT_SHARE * budget.period_for(size, size, uplink) if num_members > 1 else 0.0
    allowed_s = max(WAIT_MIN_S, WAIT_SHARE * work_s)
    if payloads.density and wait_s <= allowed_s:
        density = DENSE
        reason = "all, since their uploads hold up a step only briefly"
    elif payloads.density:
        density = max(payloads.density, budget.density(allowed_s / FLIGHT_SHARE, uplink))
        wait_s = FLIGHT_SHARE * budget.period_s(density, uplink)
        reason = f"lowered to fit the slowest uplink of {mbit_s_of(uplink)}"
    return RolloutPlan(
        times=times,
        median_times=times,
        pace_s=adaptive.pace_of(measured.steps_s) if measured.steps_s else 0.0,
        sync_s=measured.sync_s,
        period_reason="the minibatches of a share, after its rollouts",
        density=density,
        density_reason=reason,
        lead_steps=0,
        wait_s=wait_s,
        work_s=work_s,
    )
