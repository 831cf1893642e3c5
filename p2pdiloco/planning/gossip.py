"""Chooses gossip's period and density from measured links and step times.

Every node plans for itself. Rounds are paired by their numbers, so the period rests only on what
all members hear, and a round ends with the median member whatever the others have planned. The
density is each node's own, since a payload describes it.
"""

import math
import statistics
from dataclasses import dataclass, replace

from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning.adaptive import (
    STEP_MIN_S,
    UPLINK_MIN,
    Measurements,
    RoundPlan,
    scaled,
)
from p2pdiloco.planning.link_budget import mbit_s_of

LINK_SHARE = 0.7
"""The share of an uplink that rounds take. The rest of the period is for their handshakes."""
UPLINK_ASSUMED = 5e6 / 8
"""The uplink in bytes per second, until some member has measured its own."""
DENSITIES = tuple(num / 128 for num in range(8, 65))
"""The densities of sparse differences. With less, a partner's copy falls too far behind."""
DENSITY_USUAL = 1 / 8
"""The period is the shortest in which the median uplink carries this. At equal bytes, frequent
thin rounds train better than rare dense ones."""
CONTROL_BYTES = 4000
"""The bytes of a fragment's round beside vectors: its handshake, and a heartbeat to all."""
HANDSHAKE_S = 0.2
"""The time of an exchange's handshake, which crosses the network four times."""
PERIOD_MIN_S = 0.5
"""The shortest period, since a round also writes its state to disk."""
SLOW_STEPS = 2
"""A learner needs this many of its own steps for a round; with fewer it finds no partner."""
SLOW_PERIOD_STEPS_MAX = 12
"""A slow learner, or a false claim to be one, lengthens the period to at most this many steps."""
SCALED_MEMBERS_MAX = 16
"""More members do not raise the learning rates, since a node's noise is slow to reach them."""
RETURNING_MAX = 4
"""Partners per fragment to whom differences are sent: 48 bytes per parameter for all of them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MixSizes:
    """The sizes of a node's transfers to one partner, for all fragments together."""

    mix: str
    """The run's `sync.mix`."""
    group_max: int
    """The most members of a global mix."""
    num_values: int
    whole_bytes: int
    difference_bytes: int | None
    """The size of a dense difference; None if they are sparse, and follow the density."""
    last_bytes: int
    outer_bytes: int = 0
    outer_group: int = 1
    """The most members of a Mix2; 1 in a run without one."""
    outer_wait_share: float
    """The run's `sync.mix2_wait_share`. It is above 0 in a run that has a Mix2."""

    def num_partners(self, num_members: int) -> int:
        """Returns the number of partners in one Mix1. A node alone plans as if it had one."""
        most = {"pairwise": 1, "hypercube": 1, "exponential": 2, "ring": 2}
        return max(1, min(num_members - 1, most.get(self.mix, self.group_max - 1)))

    def sends_differences(self, num_members: int) -> bool:
        """Whether partners return while they are still remembered."""
        hops = (num_members - 1).bit_length()
        returning = {"hypercube": hops, "exponential": min(2 * hops, num_members - 1), "ring": 2}
        return returning.get(self.mix, math.inf) <= RETURNING_MAX

    def is_sparse(self, num_members: int) -> bool:
        return self.difference_bytes is None and self.sends_differences(num_members)

    def mix1_bytes(self, num_members: int, density: float) -> float:
        """Returns the bytes sent to all partners of a round. A sparse value takes two bits, and
        those of its position."""
        each: float = self.whole_bytes
        if self.sends_differences(num_members):
            position_bits = -density * math.log2(density) - (1 - density) * math.log2(1 - density)
            each = self.difference_bytes or self.num_values * (position_bits + 2 * density) / 8
        return self.num_partners(num_members) * each


@dataclass(frozen=True, slots=True, kw_only=True)
class MixPlan(RoundPlan):
    """The plan of gossip rounds. `density` and `sync_s` are those of Mix1, and `dense_s` is for one
    vector of the last mix."""

    mix2_s: float
    """The time that a learner is expected to wait in the Mix2 of a round."""
    mix2_rounds: int
    """The rounds from one Mix2 to the next: a power of two, so that differing plans overlap."""


def plan_mixes(
    least: SyncTimes, sizes: MixSizes, measured: Measurements, num_members: int
) -> MixPlan:
    """Plans the rounds. `least` has the spec's H. It needs one learner's step time."""
    pace_s = max(STEP_MIN_S, statistics.median_low(measured.steps_s))
    uplink = max(UPLINK_MIN, statistics.median_low(measured.uplinks or [UPLINK_ASSUMED]))
    control_bytes = least.num_fragments * CONTROL_BYTES
    link_s = (sizes.mix1_bytes(num_members, DENSITY_USUAL) + control_bytes) / (LINK_SHARE * uplink)
    whose = "the median uplink" if measured.uplinks else "an assumed uplink"
    slow_s = min(SLOW_STEPS * max(measured.steps_s), SLOW_PERIOD_STEPS_MAX * pace_s)
    update_steps = measured.scale.pace_least_steps if measured.scale else 1
    bounds = [
        (least.inner_steps * update_steps, "the fewest steps that the run allows"),
        (round(PERIOD_MIN_S / pace_s), "lengthened, because an exchange takes its time"),
        (round(slow_s / pace_s), "lengthened, so that the slowest learner takes part"),
        (math.ceil(link_s / pace_s), f"lengthened to fit {whose} of {mbit_s_of(uplink)}"),
    ]
    steps, reason = max(bounds, key=lambda bound: bound[0])
    own_uplink = max(UPLINK_MIN, measured.own_uplink or uplink)
    room = LINK_SHARE * own_uplink * steps * pace_s - control_bytes
    density, density_reason = _density(sizes, num_members, room, measured.own_uplink)
    sync_s = HANDSHAKE_S + sizes.mix1_bytes(num_members, density or DENSITY_USUAL) / own_uplink
    mix2_s, mix2_rounds = 0.0, 1
    if num_outer := min(num_members, sizes.outer_group) - 1:
        mix2_s = least.num_fragments * HANDSHAKE_S + num_outer * sizes.outer_bytes / uplink
        while mix2_s > sizes.outer_wait_share * mix2_rounds * steps * pace_s:
            mix2_rounds *= 2
    if mix2_rounds > 1:
        reason += f"; learners wait for outer gradients in one round of {mix2_rounds}"
    times = replace(least, inner_steps=steps, overlap_steps=math.ceil(sync_s / pace_s))
    plan = MixPlan(
        times=times,
        median_times=times,
        pace_s=pace_s,
        sync_s=sync_s,
        period_reason=reason,
        density=density,
        density_reason=density_reason,
        mix2_s=mix2_s,
        mix2_rounds=mix2_rounds,
        dense_s=sizes.last_bytes / max(UPLINK_MIN, min(measured.uplinks, default=uplink)),
    )
    if not (scale := measured.scale):
        return plan
    members = min(SCALED_MEMBERS_MAX, scale.effective_members)
    return scaled(plan, replace(scale, effective_members=members))


def _density(
    sizes: MixSizes, num_members: int, room: float, own_uplink: float
) -> tuple[float | None, str]:
    if not sizes.is_sparse(num_members):
        return None, "partners are sent dense vectors"
    fitting = (each for each in DENSITIES if sizes.mix1_bytes(num_members, each) <= room)
    density = max(fitting, default=DENSITIES[0])
    if not own_uplink:
        return density, "this uplink is not measured yet"
    if density == DENSITIES[-1]:
        return density, "the most that the codec sends"
    return density, f"chosen for this uplink of {mbit_s_of(own_uplink)}"
