"""Keeps rounds to a fixed share of the uplinks. Do not change it, since signed runs rely on it.

This is the plan of unscaled runs from before the rules of 0.5. Other runs use it only until an
uplink has been measured, and for the shortest period of a dense codec.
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
"""The period is this multiple of the sync time, less one step.

A quarter of the steps are then taken while a merge is under way, and most of those are kept.
"""
SYNCS_PER_PERIOD_MIN = 2
COPIES = 4
"""A member's uploads per period, in contributions: its own, and a merge three times as large."""
LINK_SHARE = 0.3
"""The share of the median uplink that rounds may take.

The load is uneven: a member that synchronizes several fragments sends more than twice the average.
"""
LINK_SHARE_MAX = 0.4
"""A member thins its payloads if they would take more of its own uplink than this."""
LINK_SHARE_SPARE = 0.05
"""A member sends denser payloads as long as they take less than this share of its uplink."""
SPARE_PERIOD_S = 5.0
"""A longer period makes no room for denser payloads, which would lengthen it further."""


def hidden_s(sync_s: float, pace_s: float) -> float:
    """Returns the shortest period in which training hides a merge that takes `sync_s`."""
    usual_s = min(SYNCS_PER_PERIOD * sync_s - pace_s, PERIOD_LONG_S)
    return max(usual_s, SYNCS_PER_PERIOD_MIN * sync_s)


def link_s(num_values: int, density: float, uplink: float) -> float:
    """Returns the shortest period that suits this uplink, in bytes per second."""

    def period_s(each: float) -> float:
        return COPIES * sparse_bytes(num_values, each) / uplink / LINK_SHARE

    return min(period_s(density), max(period_s(DENSITY_MIN), PERIOD_LONG_S))


def density_for(
    num_values: int, density: float, uplink: float, uplinks: Sequence[float], period_s: float
) -> tuple[float, str]:
    """Returns the run's `density`, lowered or raised to suit our uplink, and the reason."""
    room = period_s / COPIES * uplink * LINK_SHARE_MAX
    # Everybody downloads what we add, and a downlink is at least as fast as its uplink.
    spare = min(period_s, SPARE_PERIOD_S) / COPIES * min([uplink * LINK_SHARE_SPARE, *uplinks])
    reason = f"the run's setting; it fits this uplink of {mbit_s_of(uplink)}"
    while density / 2 >= DENSITY_MIN and sparse_bytes(num_values, density) > room:
        density = density / 2
        reason = f"lowered to fit this uplink of {mbit_s_of(uplink)}"
    while 2 * density <= DENSITY_MAX and sparse_bytes(num_values, 2 * density) <= spare:
        density *= 2
        reason = f"raised, because this uplink of {mbit_s_of(uplink)} has room"
    return density, reason
