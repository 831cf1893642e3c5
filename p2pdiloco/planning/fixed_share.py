"""The older way to size adaptive rounds, which keeps them to fixed shares of the uplinks.

Do not change its results, since signed runs rely on them. `adaptive.plan_rounds` uses them in two
steps:

1. It chooses the period, as the longest of the spec's H steps, `hidden_s` and `link_s`. The aim is
   that training hides a merge, and that a member with the median uplink uses at most 30 % of it.
2. It chooses the density of our contributions. `density_for` lowers the spec's density if it would
   take over 40 % of our own uplink in that period, and raises it while it takes under 5 %.

A run is planned like this if it has no `inner.autoscale` in effect, and its `sync.rules` are older
than "0.5". All others fill their uplinks; see `link_budget.py`. They come here only until an uplink
has been measured, or for `hidden_s` if their codec is dense, which means that it sends all values.
"""

from collections.abc import Sequence

from p2pdiloco.planning.link_budget import (
    DENSITY_MAX,
    DENSITY_MIN,
    PERIOD_LONG_S,
    mbit_s_of,
    sparse_bytes,
)

SYNCS_PER_PERIOD = 4
"""The usual period as a multiple of the time from opening a round to holding its merge.

A learner then takes only about a quarter of its steps while a merge is under way. That matters
because the merge overwrites those steps, except for the share `sync.keep_in_flight`.
"""
SYNCS_PER_PERIOD_MIN = 2
"""The shortest period as a multiple of the sync time. It holds even beyond `PERIOD_LONG_S`."""
COPIES = 4
"""What a member uploads in a period, as a multiple of the size of its contribution.

It sends that contribution, and passes on one merge. The merge is taken to be three times as large,
because the members send values at different positions.
"""
LINK_SHARE = 0.3
"""The share of an uplink that `link_s` lets rounds take. Its caller passes the median uplink.

The share is low because the load is uneven: a member that synchronizes several fragments sends more
than twice the average.
"""
LINK_SHARE_MAX = 0.4
"""A member lowers its density if its uploads would take more of its own uplink than this."""
LINK_SHARE_SPARE = 0.05
"""A member raises its density as long as its uploads take less of its own uplink than this."""
SPARE_PERIOD_S = 5.0
"""When a member raises its density, it counts at most this much of the period.

Otherwise a long period would allow denser payloads, whose slower merges would lengthen it further.
"""


def hidden_s(sync_s: float, pace_s: float) -> float:
    """Returns the shortest period in which training hides a merge that takes `sync_s`.

    `pace_s` is the time of one inner step.
    """
    # One step is taken off, because a round already opens during the last step of its period.
    usual_s = min(SYNCS_PER_PERIOD * sync_s - pace_s, PERIOD_LONG_S)
    return max(usual_s, SYNCS_PER_PERIOD_MIN * sync_s)


def link_s(num_values: int, density: float, uplink: float) -> float:
    """Returns the shortest period in which the uploads fit `LINK_SHARE` of `uplink`, in bytes/s.

    If the spec's `density` would need more than `PERIOD_LONG_S`, the period stops there, and
    `density_for` lowers the density instead. Only if even the lowest density needs longer does the
    period grow further.
    """

    def period_s_at(some_density: float) -> float:
        return COPIES * sparse_bytes(num_values, some_density) / uplink / LINK_SHARE

    longest_s = max(period_s_at(DENSITY_MIN), PERIOD_LONG_S)
    return min(period_s_at(density), longest_s)


def density_for(
    num_values: int, density: float, uplink: float, uplinks: Sequence[float], period_s: float
) -> tuple[float, str]:
    """Returns the run's `density`, halved or doubled until it suits our uplink, and the reason.

    `uplink` is ours, and `uplinks` are those of all ready members that have measured theirs. All
    are in bytes per second.
    """
    contribution_bytes_max = period_s / COPIES * uplink * LINK_SHARE_MAX
    # Every member must download the values that we add. Downlinks are not measured, but each is at
    # least as fast as its uplink, so the slowest uplink is a rate that everybody can receive.
    spare_rate = min([uplink * LINK_SHARE_SPARE, *uplinks])
    spare_bytes = min(period_s, SPARE_PERIOD_S) / COPIES * spare_rate
    reason = f"the run's setting; it fits this uplink of {mbit_s_of(uplink)}"
    while density / 2 >= DENSITY_MIN and sparse_bytes(num_values, density) > contribution_bytes_max:
        density = density / 2
        reason = f"lowered to fit this uplink of {mbit_s_of(uplink)}"
    while 2 * density <= DENSITY_MAX and sparse_bytes(num_values, 2 * density) <= spare_bytes:
        density *= 2
        reason = f"raised, because this uplink of {mbit_s_of(uplink)} has room"
    return density, reason
