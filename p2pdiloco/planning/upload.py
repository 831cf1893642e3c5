"""Fits a member's contributions to its uplink, so that a slow uplink does not hold up the rounds.

A round allows each member the upload time of the planned uplink, plus extra time in proportion to
the member's share of the work. A member that would take longer sends fewer values. If even the
sparsest payload takes too long, the member skips rounds. If that is not enough either, it only
follows the merges.
"""

import math
from dataclasses import dataclass

from p2pdiloco.planning.link_budget import DENSITY_MIN, DENSITY_STEP, LINK_SHARE, sparse_bytes

WAIT_PER_SHARE = 0.25
"""A member's extra time, in periods, is this multiple of its share of the work.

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
    """The swarm's plan: a member with `uplink` bytes per second sends `density` in each period."""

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
