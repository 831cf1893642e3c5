"""Chooses gossip's period and density from measured links and step times.

`optim/mixing.py` describes gossip's two mixes: Mix1 of parameters in the background, and in some
runs Mix2 of outer gradients, for which learners stop. A last mix averages the members' models at
the end of the run. A partner that returns regularly keeps a copy of our parameters, and is sent
only a sparse difference from that copy.

The period is the shortest that the spec, the slowest learner and the median uplink allow. Mix1 then
gets the highest density that fits our own uplink, and Mix2 takes place as often as the run's share
of waiting time allows.

Every node makes its own plan. Partners find each other by the number of their round, so the period
depends only on measurements that all members hear. If two plans differ all the same, a round still
ends when the median member has finished it. Each node chooses its own density, because a payload
can be decoded without knowing it.
"""

import math
import statistics
from dataclasses import dataclass, replace

from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning.adaptive import (
    STEP_MIN_S,
    UPLINK_ASSUMED,
    UPLINK_MIN,
    Measurements,
    RoundPlan,
    scaled,
)
from p2pdiloco.planning.link_budget import mbit_s_of

LINK_SHARE = 0.7
"""The share of a period in which Mix1 may use the uplink. The rest is left for its handshake."""
DENSITIES = tuple(num / 128 for num in range(8, 65))
"""The densities that a sparse difference may have, from 1/16 to 1/2. Below 1/16, a partner's copy
of our parameters would fall too far behind."""
DENSITY_USUAL = 1 / 8
"""The period is the shortest in which the median uplink can send a difference of this density. For
the same number of bytes, frequent sparse rounds train better than rare dense ones."""
MIX2_DENSITIES = tuple(density for density in DENSITIES if density >= 1 / 4)
"""The densities of a Mix2 with partners. A sparser one would spend most of its wait on the
handshake, and buy less agreement per second."""
CONTROL_BYTES = 4000
"""The bytes that a round of one fragment sends besides its vectors: the messages of its handshake,
and a heartbeat to every member."""
HANDSHAKE_S = 0.2
"""The time that the handshake of an exchange takes. It crosses the network four times."""
PERIOD_MIN_S = 0.5
"""The shortest period. Every round also writes its state to disk, which takes time."""
SLOW_STEPS = 2
"""A period should last for this many steps of the slowest learner. A learner that takes fewer steps
in a period reaches each round too late to find its partner."""
SLOW_PERIOD_STEPS_MAX = 12
"""A slow learner lengthens the period to at most this many steps of the median learner. The bound
also limits the harm of a member that falsely claims to be slow."""
SCALED_MEMBERS_MAX = 16
"""The learning rates rise with the number of members up to this number. In a larger swarm, gossip
is too slow to average one node's noise with that of all others."""
RETURNING_MAX = 4
"""The most partners per fragment that a node remembers, so that it can send them differences. Their
copies take 48 bytes per parameter in all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MixSizes:
    """The sizes of what a node sends to one partner, summed over all fragments."""

    mix: str
    """The run's `sync.mix`."""
    group_max: int
    """The most members that take part in one global mix."""
    num_values: int
    whole_bytes: int
    """The size of a whole vector of parameters in Mix1."""
    difference_bytes: int | None
    """The size of a dense difference in Mix1. It is None if differences are sparse, because their
    size then depends on the density."""
    last_bytes: int
    """The size of a vector in the last mix of the run."""
    outer_bytes: int = 0
    """The size of an outer gradient in Mix2."""
    outer_group: int = 1
    """The most members that take part in one Mix2. It is 1 in a run that has no Mix2."""
    outer_wait_share: float
    """The run's `sync.mix2_wait_share`. It is above 0 in a run that has a Mix2."""
    partner_mix2_values: int = 0
    """The number of values that Mix2 covers, in a run where it is with the partners of Mix1. The
    plan then chooses its density, and ignores `outer_bytes` and `outer_group`. It is 0 in any other
    run."""

    def largest_group(self, num_members: int, size_max: int) -> int:
        """Returns the largest size among the fewest even groups of at most `size_max`."""
        num_groups = math.ceil(num_members / size_max)
        return math.ceil(num_members / num_groups)

    def num_partners(self, num_members: int) -> int:
        """Returns the number of partners in one Mix1. A node that is alone plans for one."""
        by_topology = {"pairwise": 1, "hypercube": 1, "exponential": 2, "ring": 2}
        # The other topologies are the global ones, which mix with a whole group.
        most = by_topology.get(self.mix, self.largest_group(num_members, self.group_max) - 1)
        return max(1, min(num_members - 1, most))

    def sends_differences(self, num_members: int) -> bool:
        """Whether a node can remember all of its partners, and so send them differences."""
        # This is log2 of the number of members, rounded up.
        num_hops = (num_members - 1).bit_length()
        # A hop forwards and another one backwards may reach the same member.
        hops = [sign * 2**power for power in range(num_hops) for sign in (-1, 1)]
        num_reached = len({hop % num_members for hop in hops})
        num_distinct_partners = {"hypercube": num_hops, "exponential": num_reached, "ring": 2}
        # The other topologies are never sent differences.
        return num_distinct_partners.get(self.mix, math.inf) <= RETURNING_MAX

    def is_sparse(self, num_members: int) -> bool:
        """Whether Mix1 sends sparse differences."""
        return self.difference_bytes is None and self.sends_differences(num_members)

    def mix1_bytes(self, num_members: int, density: float) -> float:
        """Returns the bytes that a node sends to all of its partners in one Mix1."""
        partner_bytes: float = self.whole_bytes
        if self.sends_differences(num_members):
            partner_bytes = self.difference_bytes or _sparse_bytes(self.num_values, density)
        return self.num_partners(num_members) * partner_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class MixPlan(RoundPlan):
    """The plan of gossip rounds.

    The inherited `density` and `sync_s` describe Mix1. `dense_s` is the time in which the slowest
    uplink sends one vector of the last mix.
    """

    mix2_s: float
    """The time that a learner is expected to wait in one Mix2."""
    mix2_rounds: int
    """The number of rounds from one Mix2 to the next. It is a power of two, so that nodes whose
    plans differ still have some Mix2 in common."""
    mix2_density: float | None = None
    """The density of a Mix2 with partners. It is None in a run that has another Mix2, or none."""


def plan_mixes(
    least: SyncTimes, sizes: MixSizes, measured: Measurements, num_members: int
) -> MixPlan:
    """Plans the rounds of gossip.

    `least` has the spec's H, which is the shortest period allowed. `measured` must have the step
    time of at least one learner.
    """
    pace_s = max(STEP_MIN_S, statistics.median_low(measured.steps_s))
    steps, period_reason = _period_steps(least, sizes, measured, num_members, pace_s)

    own_uplink = max(UPLINK_MIN, measured.own_uplink or _median_uplink(measured))
    room_bytes = LINK_SHARE * own_uplink * steps * pace_s - least.num_fragments * CONTROL_BYTES
    density, density_reason = _mix1_density(sizes, num_members, room_bytes, measured.own_uplink)
    # A dense Mix1 has no density, and `mix1_bytes` ignores the one that stands in for it.
    mix1_s = HANDSHAKE_S + sizes.mix1_bytes(num_members, density or DENSITY_USUAL) / own_uplink

    mix2 = _plan_mix2(least, sizes, measured, num_members, steps * pace_s)
    if mix2.rounds > 1:
        period_reason += f"; learners wait for outer gradients in one round of {mix2.rounds}"

    times = replace(least, inner_steps=steps, overlap_steps=math.ceil(mix1_s / pace_s))
    slowest_uplink = max(UPLINK_MIN, min(measured.uplinks, default=UPLINK_ASSUMED))
    plan = MixPlan(
        times=times,
        median_times=times,
        pace_s=pace_s,
        sync_s=mix1_s,
        period_reason=period_reason,
        density=density,
        density_reason=density_reason,
        mix2_s=mix2.wait_s,
        mix2_rounds=mix2.rounds,
        mix2_density=mix2.density,
        dense_s=sizes.last_bytes / slowest_uplink,
    )
    if measured.scale is None:
        return plan
    scaled_members = min(SCALED_MEMBERS_MAX, measured.scale.effective_members)
    return scaled(plan, replace(measured.scale, effective_members=scaled_members))


@dataclass(frozen=True, slots=True)
class _Mix2:
    """The part of a `MixPlan` that describes Mix2."""

    wait_s: float
    rounds: int
    density: float | None = None


def _period_steps(
    least: SyncTimes, sizes: MixSizes, measured: Measurements, num_members: int, pace_s: float
) -> tuple[int, str]:
    """Returns the period in steps of the median learner, and the reason that the user is shown."""
    uplink = _median_uplink(measured)
    control_bytes = least.num_fragments * CONTROL_BYTES
    link_s = (sizes.mix1_bytes(num_members, DENSITY_USUAL) + control_bytes) / (LINK_SHARE * uplink)
    link_name = "the median uplink" if measured.uplinks else "an assumed uplink"
    slow_s = min(SLOW_STEPS * max(measured.steps_s), SLOW_PERIOD_STEPS_MAX * pace_s)
    update_steps = measured.scale.pace_least_steps if measured.scale else 1
    lower_bounds = [
        (least.inner_steps * update_steps, "the fewest steps that the run allows"),
        (round(PERIOD_MIN_S / pace_s), "lengthened, because an exchange takes its time"),
        (round(slow_s / pace_s), "lengthened, so that the slowest learner takes part"),
        (math.ceil(link_s / pace_s), f"lengthened to fit {link_name} of {mbit_s_of(uplink)}"),
    ]
    return max(lower_bounds, key=lambda bound: bound[0])


def _mix1_density(
    sizes: MixSizes, num_members: int, room_bytes: float, own_uplink: float
) -> tuple[float | None, str]:
    """Returns the highest density that fits into `room_bytes`, and the reason that the user is
    shown. The density is None if Mix1 is dense."""
    if not sizes.is_sparse(num_members):
        return None, "partners are sent dense vectors"
    fitting = (each for each in DENSITIES if sizes.mix1_bytes(num_members, each) <= room_bytes)
    density = max(fitting, default=DENSITIES[0])
    if not own_uplink:
        return density, "this uplink is not measured yet"
    if density == DENSITIES[-1]:
        return density, "the most that the codec sends"
    return density, f"chosen for this uplink of {mbit_s_of(own_uplink)}"


def _plan_mix2(
    least: SyncTimes, sizes: MixSizes, measured: Measurements, num_members: int, period_s: float
) -> _Mix2:
    """Spends the run's share of waiting: first on as many Mix2 as possible, and then, in a Mix2
    with partners, on the highest density that still fits."""
    group_size = sizes.largest_group(num_members, sizes.outer_group)
    if group_size == 1 and not sizes.partner_mix2_values:
        # The run has no Mix2, or this node is alone.
        return _Mix2(wait_s=0.0, rounds=1)
    uplink = _median_uplink(measured)
    handshakes_s = least.num_fragments * HANDSHAKE_S
    budget_s = sizes.outer_wait_share * period_s
    if not sizes.partner_mix2_values:
        wait_s = handshakes_s + (group_size - 1) * sizes.outer_bytes / uplink
        return _Mix2(wait_s, _rounds_to_afford(wait_s, budget_s))

    num_values = sizes.num_partners(num_members) * sizes.partner_mix2_values
    waits_s = {
        density: handshakes_s + _sparse_bytes(num_values, density) / uplink
        for density in MIX2_DENSITIES
    }
    rounds = _rounds_to_afford(min(waits_s.values()), budget_s)
    density = max(each for each in MIX2_DENSITIES if waits_s[each] <= rounds * budget_s)
    return _Mix2(waits_s[density], rounds, density)


def _rounds_to_afford(wait_s: float, budget_s: float) -> int:
    """Returns the fewest rounds, as a power of two, whose budgets add up to `wait_s`."""
    rounds = 1
    while wait_s > rounds * budget_s:
        rounds *= 2
    return rounds


def _median_uplink(measured: Measurements) -> float:
    return max(UPLINK_MIN, statistics.median_low(measured.uplinks or [UPLINK_ASSUMED]))


def _sparse_bytes(num_values: int, density: float) -> float:
    """Estimates the size of a sparse vector: two bits for each value sent, and the positions."""
    position_bits = -density * math.log2(density) - (1 - density) * math.log2(1 - density)
    return num_values * (position_bits + 2 * density) / 8
