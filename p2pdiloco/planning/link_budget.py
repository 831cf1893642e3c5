"""Computes which periods and densities fit an uplink, so that rounds can fill it.

For the same number of bytes, frequent sparse merges train at least as well as rare dense ones. So
the period is as short as the duration and the messages of a round allow, and the density then uses
up the rest of the uplink.
"""

import math
from dataclasses import dataclass

DENSITY_MIN = 1 / 256
DENSITY_MAX = 1 / 4
DENSITY_STEP = 2**-0.25
"""Planned densities lie on a scale with four steps to each doubling."""
DENSE = 1.0
"""The density of a payload with all values. A dense last merge is the learners' plain mean."""
WIDENING_MAX = 4.0
"""A merge carries at most this many times the values of a contribution, in a swarm of any size."""
LINK_SHARE = 0.8
"""Rounds may take this share of an uplink on average. The rest is for heartbeats and audits."""
FLIGHT_SHARE = 0.33
"""A round's uploads follow one another, and together may take this share of the period.

What the learners train during that time counts for less.
"""
PERIOD_LONG_S = 40.0
"""The most time that payloads may fill in a period that has been lengthened.

A period that grows beyond this gets no denser payloads, because frequent sparse merges train better
than rare dense ones.
"""
ROUND_BYTES = 1200
"""The size of the messages that a member sends for one round."""
MESSAGE_SHARE = 0.15
"""The share of an uplink that those messages may take."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkBudget:
    """The uploads that one period costs a member.

    With a spreader, the synchronizer uploads each merge only once.
    """

    num_values: int
    largest_share: float
    """The share of the values that the largest fragment has."""
    num_fragments: int
    num_members: int
    has_spreader: bool
    is_streamed: bool = False
    """Whether the copies of a merge travel at the same time; see `broadcast.py`."""

    def messages_s(self, uplink: float) -> float:
        """Returns the shortest period that leaves most of this uplink, in bytes/s, to payloads."""
        return ROUND_BYTES * self.num_fragments / (MESSAGE_SHARE * uplink)

    def period_s(self, density: float, uplink: float) -> float:
        """Returns the shortest period into which payloads of this density fit."""
        ours = sparse_bytes(self.num_values, density)
        merge = sparse_bytes(self.num_values, merge_density(density, self.num_members))
        return self.period_for(ours, merge, uplink)

    def period_for(self, ours: float, merge: float, uplink: float) -> float:
        """Returns the shortest period into which a contribution and a merge of these sizes fit."""
        # Without a spreader, every member passes on one copy. Unless the merge is streamed, those
        # copies follow one another, and the number of holders doubles with each.
        passed_on = 1 / self.num_members if self.has_spreader else 1.0
        in_turn = 1.0 if self.has_spreader or self.is_streamed else math.log2(self.num_members + 1)
        mean = ours + passed_on * merge + ROUND_BYTES * self.num_fragments
        in_flight = self.largest_share * (ours + in_turn * merge)
        return max(mean / LINK_SHARE, in_flight / FLIGHT_SHARE) / uplink

    def density(self, period_s: float, uplink: float) -> float:
        """Returns the highest density that fits this period and uplink."""
        density = DENSITY_MAX
        while density > DENSITY_MIN and self.period_s(density, uplink) > period_s:
            density = max(DENSITY_MIN, density * DENSITY_STEP)
        return density


def sparse_bytes(num_values: int, density: float) -> float:
    """Estimates a payload's size: the entropy of the positions, and two bits for each value."""
    return num_values * density * (math.log2(math.e / density) + 2) / 8


def merge_density(density: float, num_members: int) -> float:
    """Returns the density to which a merge is cut.

    It is higher than a contribution's, because the members send different positions.
    """
    return min(2 * DENSITY_MAX, density * min(WIDENING_MAX, num_members))


def mbit_s_of(bytes_per_s: float) -> str:
    """Formats a rate with a unit. One that would round to 0.0 Mbit/s is given in kbit/s."""
    mbit_s = bytes_per_s * 8e-6
    if mbit_s < 0.05:
        return f"{mbit_s * 1000:.0f} kbit/s"
    return f"{mbit_s:,.{1 if mbit_s < 10 else 0}f} Mbit/s"
