"""Shares a relay's uplink among the members whose traffic it carries.

Every byte between two members without a direct connection leaves through a relay's uplink. Each
user of a relay gets an equal part of it, and announces no more than that part allows. The plan,
which fills the announced uplinks, then fits the relay too. Rates are in bytes per second,
unless a name ends in `mb_s`.

A change in a relay's users takes up to a minute to show. Heartbeats are exempt from the limit.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from p2pdiloco.bandwidth.probe import CAPACITY_MAX
from p2pdiloco.bandwidth.uplink import SLOW_LINK

SHARE_MIN = 8e3
"""A member keeps at least 64 kbit/s, whatever peers claim about a relay and its users."""
SLOWDOWN_MAX = 32
"""Likewise, a member keeps at least its own uplink divided by this."""

FREE_RELAY_RATE = 500e3
"""A member plans to send at most 4 Mbit/s through free relays.

They publish no limit and may not be probed, so this is our own restraint as guests.
"""

PROBED_SLOWER_MAX = 64
"""A peer on a slow link is not probed if our uplink is more than this many times faster. The probe
would measure that peer's queue instead of our uplink."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayLoad:
    """A relay's uplink and users, according to what the run's peers publish in the DHT."""

    uplink: float
    """The uplink as the relay has measured it, or 0 if the relay does not publish it."""
    users: frozenset[str]
    is_dedicated: bool
    """Whether it only relays.

    Any other relay is a member or a bootstrap peer, and needs a part too.
    """


@dataclass(frozen=True, slots=True, order=True)
class Share:
    """The limit that `relay` puts on the total rate at which a member may send."""

    rate: float
    relay: str
    relays_uplink: float
    num_parts: int


class UsableUplink:
    """Decides which rate the node `me` plans for, and which members are worth probing.

    The rate is the measured capacity, or the node's share of a relay if that is lower. Rates are in
    MB/s here, as in heartbeats.
    """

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


def tightest_share(
    me: str,
    measured: float,
    loads: Mapping[str, RelayLoad],
    routes: Mapping[str, Sequence[str]],
    observers: Collection[str] = (),
) -> Share | None:
    """Returns the smallest limit that a relay puts on us, if it is below our `measured` uplink.

    `measured` is 0 if unknown. `routes` lists the relays through which we reach each member, and
    none for a direct connection. We assume that we send equally much to each member, so a relay
    that carries half of them allows us twice our part of its uplink.

    `observers` do not train. As a relay, such a peer needs no part for itself, because a merge that
    it serves would have crossed its uplink anyway.
    """
    carried = Counter(relay for relays in routes.values() for relay in relays)
    least = max(SHARE_MIN, measured / SLOWDOWN_MAX)
    shares = []
    for relay, load in loads.items():
        if relay == me:  # We are the relay, so all that we send crosses this uplink.
            users = load.users & routes.keys()
            fraction = 1.0
        else:
            users = load.users | {me} | {peer for peer in routes if relay in routes[peer]}
            fraction = carried[relay] / max(1, len(routes))
        has_both_ends = len(users) >= 2  # of at least one connection
        is_measured = 0 < load.uplink < CAPACITY_MAX  # The probes cannot tell any faster rate.
        if fraction and has_both_ends and is_measured:
            needs_own_part = not load.is_dedicated and relay not in observers
            num_parts = len(users) + int(needs_own_part)
            rate = max(least, load.uplink / num_parts / fraction)
            shares.append(Share(rate, relay, load.uplink, num_parts))
    return min((share for share in shares if share.rate < (measured or CAPACITY_MAX)), default=None)


def free_relay_share(
    measured: float, routes: Mapping[str, Sequence[str]], free_relays: Collection[str]
) -> Share | None:
    """Returns the limit that keeps our traffic through free relays within `FREE_RELAY_RATE`.

    Returns None unless that is below our `measured` uplink. See `tightest_share` for the arguments.
    """
    in_use = [relays[0] for relays in routes.values() if relays and relays[0] in free_relays]
    if not in_use:
        return None
    rate = FREE_RELAY_RATE * len(routes) / len(in_use)
    if rate >= (measured or CAPACITY_MAX):
        return None
    return Share(rate, min(in_use), FREE_RELAY_RATE, 1)
