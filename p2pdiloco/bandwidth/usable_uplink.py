"""Decides which rate a node plans for, and which members are worth probing.

The rate is the measured capacity, or the node's share of a relay if that is lower. Rates are in
MB/s here, as in heartbeats.
"""

from collections.abc import Collection, Mapping, Sequence
from math import inf

from p2pdiloco.bandwidth.relay_share import RelayLoad, Share, free_relay_share, tightest_share
from p2pdiloco.bandwidth.uplink import SLOW_LINK

PROBED_SLOWER_MAX = 64
"""A peer on a slow link is not probed if our uplink is more than this many times faster. The probe
would measure that peer's queue instead of our uplink."""


class UsableUplink:
    """The measured uplink of the node `me`, and the relay that limits it."""

    def __init__(self, me: str) -> None:
        self.measured_mb_s = 0.0
        """The measured capacity, or 0 while it is unknown."""
        self.share: Share | None = None
        """The tightest limit that a relay puts on this node."""
        self._me = me
        self._behind_limiting_relay: set[str] = set()

    @property
    def mb_s(self) -> float:
        """The rate to plan for, or 0 while it is unknown."""
        if self.share is None:
            return self.measured_mb_s
        return min(self.share.rate / 1e6, self.measured_mb_s or inf)

    def take_routes(
        self,
        routes: Mapping[str, Sequence[str]],
        loads: Mapping[str, RelayLoad],
        observers: Collection[str],
        free_relays: Collection[str],
    ) -> None:
        """Finds the limiting relay. See `tightest_share` for the arguments."""
        measured = 1e6 * self.measured_mb_s
        at_own_relays = tightest_share(self._me, measured, loads, routes, observers)
        at_free_relays = free_relay_share(measured, routes, free_relays)
        self.share = min(filter(None, (at_own_relays, at_free_relays)), default=None)
        relay = self.share.relay if self.share else None
        self._behind_limiting_relay = {peer for peer in routes if relay in routes[peer]}

    def is_too_slow(self, uplink_mb_s: float) -> bool:
        """Returns whether a member with this uplink is too slow to probe."""
        return 0 < uplink_mb_s < min(SLOW_LINK / 1e6, self.mb_s / PROBED_SLOWER_MAX)

    def may_probe(self, peer: str) -> bool:
        """Returns False if there is a measurement, and a probe would fill the limiting relay."""
        return not self.measured_mb_s or peer not in self._behind_limiting_relay
