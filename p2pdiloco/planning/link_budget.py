"""Computes which periods and densities fit an uplink, so that rounds can fill it.

For the same number of bytes, frequent sparse merges train at least as well as rare dense ones. So
the period is as short as the duration and the messages of a round allow, and the density then uses
up the rest of the uplink. `LinkBudget` does that for the swarm, and `UploadBudget` for a member
whose uplink is slower than the planned one.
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

WAIT_PER_SHARE = 0.25
"""A slow upload gets this share of a period extra, times its member's share of the work.

A merge that is a whole period late loses about a quarter of its value, so the wait costs far less
than the member's work adds.
"""
SKIPPING_MIN_S = 0.5
"""An upload of up to this time skips no round, since uplinks are measured only roughly."""
ACK_SHARE = 0.025
"""The acknowledgements of a download take this share of its size on the uplink."""
STRIDE_MAX = 4
"""A member contributes to at least one in this many rounds. Older work has almost no weight."""
INDISPENSABLE_SHARE = 1 / 3
"""If more than this share of the work is behind slow uplinks, the period grows for them instead."""
SIMILAR_RATIO = 2.0
"""For that share, a member counts all uplinks of up to this multiple of its own as slow."""
HELPLESS_S = 30.0
"""A member stops once it has been unable to help for this long, which outlasts a slow start."""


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
        # Two limits apply: on the mean load of an uplink, and on the time that one round takes.
        mean = ours + passed_on * merge + ROUND_BYTES * self.num_fragments
        in_flight = self.largest_share * (ours + in_turn * merge)
        return max(mean / LINK_SHARE, in_flight / FLIGHT_SHARE) / uplink

    def density(self, period_s: float, uplink: float) -> float:
        """Returns the highest density that fits this period and uplink."""
        density = DENSITY_MAX
        while density > DENSITY_MIN and self.period_s(density, uplink) > period_s:
            density = max(DENSITY_MIN, density * DENSITY_STEP)
        return density


@dataclass(frozen=True, slots=True)
class Upload:
    """What one member sends."""

    density: float
    stride: int = 1
    """The member contributes to one in this many rounds."""
    needed_uplink: float = 0.0
    """If the member cannot help: the bytes per second with which it could."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UploadBudget:
    """Fits a member's contributions to its uplink, so that a slow one does not hold up the rounds.

    The fields are the swarm's plan: a member with `uplink` bytes per second sends `density` in each
    period.

    A round allows each member the upload time of the planned uplink, plus extra time in proportion
    to the member's share of the work. A member that would take longer sends fewer values. If even
    the sparsest payload takes too long, the member skips rounds. If that is not enough either, it
    only follows the merges.
    """

    num_values: int
    largest_share: float
    """The share of the values that the largest fragment has."""
    period_s: float
    density: float
    uplink: float
    merge_density: float

    def upload_for(self, uplink: float, work_share: float, slow_links_share: float) -> Upload:
        """Returns what a member with this uplink and this share of the throughput sends.

        `slow_links_share` is the throughput share of all members with a similar or slower uplink.
        """
        usual_s = self._num_bytes(self.density) / self.uplink
        allowed_s = usual_s + WAIT_PER_SHARE * work_share * self.period_s
        full_link_s = LINK_SHARE * self.largest_share * self.period_s
        allowed_s = max(usual_s, min(allowed_s, full_link_s))
        acks = ACK_SHARE * sparse_bytes(self.num_values, self.merge_density) / self.period_s
        free = max(1.0, uplink - acks)
        density = self.density
        while density > DENSITY_MIN and self._num_bytes(density) / free > allowed_s:
            density = max(DENSITY_MIN, density * DENSITY_STEP)
        if max(work_share, slow_links_share) > INDISPENSABLE_SHARE:
            return Upload(density)
        allowed_s = max(allowed_s, SKIPPING_MIN_S)
        stride = math.ceil(self._num_bytes(density) / free / allowed_s)
        if stride <= STRIDE_MAX:
            return Upload(density, stride)
        needed_uplink = acks + self._num_bytes(density) / (STRIDE_MAX * allowed_s)
        return Upload(density, STRIDE_MAX, needed_uplink)

    def _num_bytes(self, density: float) -> float:
        """Returns the size of a contribution of the largest fragment."""
        return self.largest_share * sparse_bytes(self.num_values, density)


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
