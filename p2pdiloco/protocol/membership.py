"""Membership and failure detection: which other nodes there are, and which of them are alive.

News of a member is either a heartbeat from it, or a second-hand `Sighting` in another node's
heartbeat. A member times out after the mean interval between its news plus four mean deviations,
which is TCP's rule for retransmissions (RFC 6298).

Only members that hold the whole model and take part in rounds are ready, and can be elected as
synchronizer. This module also picks the recipients of our heartbeats, and the sightings that they
carry.

Heartbeats slow down as the swarm grows, so no size of swarm needs a setting of its own. Two factors
lengthen periods and timeouts: `slowness` for the whole swarm, and `stretch` for one slow link. The
work per event is constant, because dictionaries are ordered by recency and large swarms are
sampled.
"""

import math
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice, takewhile
from math import sqrt

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.names import shown_name
from p2pdiloco.protocol.wire import SIGHTINGS_MAX, Heartbeat, Sighting

HEARTBEAT_S = 1.0
"""The heartbeat period of a small swarm on fast links. `Membership.slowness` lengthens it."""
SUSPECT_MIN_S = 3.0
"""The shortest timeout. Three lost heartbeats in a row are bad luck on a home link, not a death."""
SUSPECT_MAX_S = 15.0
"""The longest timeout in such a swarm, however irregular a member's news are."""
BRISK_MB_S = 0.048
"""Below this uplink, heartbeats are spaced out. Four of them and their answers take 3 % of it."""
STRETCH_MAX = 3
"""On a slow uplink, heartbeats are at most this many times rarer, and timeouts as much longer."""
UNHURRIED_MEMBERS = 16
"""Beyond this many members, heartbeat periods and timeouts grow as the square root of the size.

The period is 8 s with 1,000 members. That splits the cost of growth between slower failure
detection and more traffic. Merges take minutes in such a swarm, and only a synchronizer is ever
waited for.
"""
BRISK_TRIP_S = 1.0
"""Above this round-trip time, heartbeat periods and timeouts grow in proportion to it."""
LAG_TRIPS = 4
"""An answer is awaited for this many round trips, because a lost packet delays all later ones."""
SIGHTINGS_MIN = 16
"""A heartbeat names all members up to this many, and a quarter of them beyond.

Up to 256 members, the `FANOUT` heartbeats that a node receives in a period then name each member
once.
"""
FORGET_S = 600.0
"""A member that has been silent for this long is forgotten. Discovery may bring it back."""
MEMBERS_MAX = 4096
"""The most members in a node's view."""
HEARSAY_MAX = MEMBERS_MAX // 2
"""Beyond this size a view admits newcomers only by direct contact: sightings may be forged."""
FANOUT = 4
"""The number of random recipients of a heartbeat. News reaches n members in log4(n) hops."""
ALL_TO_ALL_MAX = 8
"""Up to this many members, heartbeats go to every member."""
LOOK_MAX = 32
"""Recipients are chosen from a fresh sample of this many members."""
SAMPLE_MAX = 64
"""The swarm's pace is estimated from the direct heartbeats of this many members.

Their median is within a tenth of the ranks of the true median, nine times in ten.
"""
REPORTERS_MAX = 32
"""The most members that report to a synchronizer per period, which a home link can receive."""


@dataclass(slots=True)
class Member:
    """What this node knows about another node.

    `since` is when we first learnt of it, `last_news` when we last had news of it, and `heard_at`
    when it last sent us a heartbeat itself. The last two are -inf until that has happened.

    `ready` and `uplink_mb_s` come from the newest heartbeat or sighting, and `heartbeat` is the
    last direct heartbeat. Without further news, the member counts as alive until `alive_until`.
    """

    peer: PeerId
    since: float
    incarnation: int = 0
    """The incarnation in the newest news, or 0 before any."""
    sequence: int = 0
    last_news: float = float("-inf")
    interval_s: float = HEARTBEAT_S
    deviation_s: float = HEARTBEAT_S / 2
    alive_until: float = float("-inf")
    left: bool = False
    ready: bool = False
    uplink_mb_s: float = 0.0
    heartbeat: Heartbeat | None = None
    heard_at: float = float("-inf")

    @property
    def name(self) -> str:
        """The member's own name, if that is fit to be shown; otherwise its short id."""
        return shown_name(self.peer, self.heartbeat.name if self.heartbeat else "")

    @property
    def is_training(self) -> bool:
        """Whether it was last known to be ready, loaded, and between the run's start and end."""
        beat = self.heartbeat
        is_held_up = beat is not None and (beat.is_loading or beat.awaits_start or beat.is_ending)
        return self.ready and not is_held_up

    def alive(self, now: float) -> bool:
        return now <= self.alive_until and not self.left

    def news(self, news: Heartbeat | Sighting, known: int, now: float, slowness: float) -> None:
        """Records a heartbeat or sighting of the member, and renews its timeout.

        `known` is the incarnation that we had seen so far. A member that has left counts again if
        the news is of another incarnation, which means that it has restarted.
        """
        if self.last_news > float("-inf") and news.incarnation == self.incarnation:
            # The gap before a restart is left out. It shows how long the member was away, and not
            # how often it sends news.
            gap = min(now - self.last_news, SUSPECT_MAX_S * slowness)
            # The weights 1/4 and 1/8 are those of RFC 6298.
            self.deviation_s += 0.25 * (abs(gap - self.interval_s) - self.deviation_s)
            self.interval_s += 0.125 * (gap - self.interval_s)
        self.left = self.left and news.incarnation == known
        self.incarnation = news.incarnation
        self.sequence = news.sequence
        self.last_news = now
        self.ready = news.ready
        self.uplink_mb_s = news.uplink_mb_s
        patience_s = self.interval_s + 4 * self.deviation_s
        if patience_s < SUSPECT_MIN_S * slowness:
            patience_s = SUSPECT_MIN_S * slowness
        elif patience_s > SUSPECT_MAX_S * slowness:
            patience_s = SUSPECT_MAX_S * slowness
        self.alive_until = now + patience_s


Heard = Sequence[tuple[Member, Heartbeat]]
"""Members, each with its last direct heartbeat."""


@dataclass
class Membership:
    """This node's view of the other members. Its order never depends on hashing.

    `revision` grows whenever the candidates for synchronizer may have changed.
    """

    me: PeerId
    members: dict[PeerId, Member] = field(default_factory=dict)
    """The members by id, the one with the newest news last."""
    revision: int = 0
    changed: dict[PeerId, None] = field(default_factory=dict)
    """The members whose candidacy may have changed, as an ordered set. The strategy clears it."""
    _voices: dict[PeerId, Member] = field(default_factory=dict)
    """The members that sent a direct heartbeat; the newest comes last."""
    trusts_hearsay: bool = True
    """Whether a sighting can add a member. If not, it must speak to us or be discovered first."""
    ignored: frozenset[PeerId] = frozenset()
    """The members that are flagged as faulty, whose claims about their learners do not count."""
    own_mb_s: float | None = None
    """Our uplink if heartbeats are spaced out on slow links, and otherwise None; see `stretch`."""
    round_trip_s: float = 0.0
    """The round-trip time to the more distant members, as the shell measures it."""
    member_of: Callable[[PeerId], PeerId] | None = None
    """In a robust run, maps a peer id (a *key*) to the member that it counts as, by its invite.

    Samples then count members instead of keys, and a sighting cannot contradict what a key has
    recently said itself.
    """
    _unmet_peer: PeerId | None = None
    """The last peer that a sighting named but could not add; see `take_unmet_peer`."""

    # ---------------------------------------------------------------- news

    def meet(self, peer: PeerId, now: float) -> Member | None:
        """Finds or adds a member. Returns None for this node itself, or if the view is full."""
        member = self.members.get(peer)
        if member or peer == self.me:
            return member
        if len(self.members) >= MEMBERS_MAX and not self._forget_one(now):
            return None
        member = self.members[peer] = Member(peer, since=now)
        return member

    def heard(self, peer: PeerId, heartbeat: Heartbeat, now: float) -> bool:
        """Takes a direct heartbeat, which overrides all sightings. Returns False if it is stale."""
        member = self.meet(peer, now)
        last = member.heartbeat if member else None
        if not member or (last and heartbeat.number <= last.number):
            return False
        slowness = self.slowness
        # No incarnation is -1, so a first direct heartbeat always counts as one after a restart.
        self._news(member, heartbeat, last.incarnation if last else -1, now, slowness)
        member.heartbeat = replace(heartbeat, sightings=())
        member.heard_at = now
        self._voices.pop(peer, None)
        self._voices[peer] = member
        self._overheard(heartbeat.sightings, now, slowness)
        return True

    def _overheard(self, sightings: tuple[Sighting, ...], now: float, slowness: float) -> None:
        """Takes in the sightings of a heartbeat that are newer than what we know."""
        members = self.members
        for sighting in sightings:
            peer, incarnation, sequence, _, _ = sighting
            member = members.get(peer)
            if member is None and not self.trusts_hearsay:
                self._unmet_peer = self._unmet_peer if peer == self.me else peer
            elif member is None and len(members) < HEARSAY_MAX:
                member = self.meet(peer, now)
            if member is None or incarnation < member.incarnation:
                continue
            if incarnation > member.incarnation or sequence > member.sequence:
                # In a robust run, a recent direct heartbeat outranks the sighting,
                # which then only shows that the member is alive.
                if self.member_of and now < member.heard_at + SUSPECT_MAX_S * slowness:
                    if member.left:
                        continue
                    sighting = sighting._replace(ready=member.ready, uplink_mb_s=member.uplink_mb_s)
                self._news(member, sighting, member.incarnation, now, slowness)

    def _news(
        self, member: Member, news: Heartbeat | Sighting, known: int, now: float, slowness: float
    ) -> None:
        """Records news of a member, and moves the member to the end of `members`."""
        was_ready = member.ready
        had_left = member.left
        old_mb_s = member.uplink_mb_s
        member.news(news, known, now, slowness * self.stretch(news.uplink_mb_s))
        new_mb_s = member.uplink_mb_s
        has_new_weight = old_mb_s != new_mb_s and weight(old_mb_s) != weight(new_mb_s)
        if was_ready != member.ready or had_left != member.left or has_new_weight:
            self._mark_changed(member.peer)
        del self.members[member.peer]
        self.members[member.peer] = member

    def take_unmet_peer(self) -> PeerId | None:
        """Returns a peer that is known only from a sighting, so that we can send it a heartbeat.

        A large swarm waits for discovery instead. Otherwise all its members would contact each
        newcomer at once.
        """
        peer = self._unmet_peer
        self._unmet_peer = None
        return peer if len(self.members) < SAMPLE_MAX else None

    def left(self, peer: PeerId, incarnation: int) -> None:
        """Records that the peer is leaving, unless it has restarted since it said so."""
        member = self.members.get(peer)
        if member is None or member.left:
            return
        has_restarted = member.heartbeat and incarnation < member.heartbeat.incarnation
        if not has_restarted:
            member.left = True
            self._mark_changed(peer)

    def forget(self, now: float) -> None:
        """Drops the members that have been silent for `FORGET_S`.

        A member stops being a candidate earlier, once it has been silent beyond the longest
        timeout. Otherwise we would elect differently from newcomers that never knew it.
        """
        for member in list(self._silent_for(SUSPECT_MAX_S * self.slowness, now)):
            if member.ready and now > member.alive_until:
                member.ready = False
                self._mark_changed(member.peer)
        for member in list(self._silent_for(FORGET_S, now)):
            self.drop(member.peer)

    def _silent_for(self, seconds: float, now: float) -> Iterator[Member]:
        """Yields the members without news for this long, which are at the front of `members`."""
        return takewhile(lambda m: now - max(m.since, m.last_news) > seconds, self.members.values())

    def _forget_one(self, now: float) -> bool:
        """Evicts a dead member, or else one known only from sightings. Returns whether it could."""
        idle = [m for m in self.members.values() if not m.alive(now) or not m.heartbeat]
        if idle:
            oldest = min(idle, key=lambda m: (m.alive(now), max(m.since, m.last_news), m.peer))
            self.drop(oldest.peer)
        return bool(idle)

    def drop(self, peer: PeerId) -> None:
        if self.members.pop(peer).ready:
            self._mark_changed(peer)
        self._voices.pop(peer, None)

    def reconsider(self, peer: PeerId) -> None:
        """Marks the peer's candidacy as changed, so that elections are updated."""
        if peer in self.members:
            self._mark_changed(peer)

    def _mark_changed(self, peer: PeerId) -> None:
        self.revision += 1
        self.changed[peer] = None

    # ---------------------------------------------------------------- what follows from it

    @property
    def slowness(self) -> float:
        """The factor by which everything takes longer than in a small swarm on quick links."""
        crowding = sqrt(len(self.members) / UNHURRIED_MEMBERS)
        return max(1.0, crowding, self.round_trip_s / BRISK_TRIP_S)

    def take_round_trips(self, round_trip_of: Callable[[PeerId], float]) -> None:
        """Sets `round_trip_s` to the 90th percentile among the recently heard members."""
        trips = sorted(round_trip_of(m.peer) for m in self.last_heard(SAMPLE_MAX) if not m.left)
        self.round_trip_s = trips[9 * len(trips) // 10] if trips else 0.0

    @property
    def lag_s(self) -> float:
        """The time that the links add to each wait for a member's answer."""
        return LAG_TRIPS * self.round_trip_s

    @property
    def heartbeat_s(self) -> float:
        """Time between two heartbeats."""
        return HEARTBEAT_S * self.slowness

    def stretch(self, uplink_mb_s: float) -> int:
        """Returns the number of periods between two heartbeats to or from a peer with this uplink.

        The slower of the two uplinks decides, because the receiver has to send an answer and
        acknowledgements.
        """
        if self.own_mb_s is None:
            return 1
        # An uplink of 0 has not been measured, and does not count as slow.
        slower = min(self.own_mb_s or math.inf, uplink_mb_s or math.inf)
        return max(1, round(min(STRETCH_MAX, BRISK_MB_S / slower)))

    def alive(self, now: float) -> list[Member]:
        """Returns all live members, sorted. This scans the whole view."""
        return sorted((m for m in self.members.values() if m.alive(now)), key=lambda m: m.peer)

    def is_alive(self, peer: PeerId, now: float) -> bool:
        return peer == self.me or (peer in self.members and self.members[peer].alive(now))

    def training(self, now: float) -> list[Member]:
        """Returns the members that count as training, sorted. This scans the whole view."""
        return [m for m in self.alive(now) if self.counts_as_training(m, now)]

    def counts_as_training(self, member: Member, now: float) -> bool:
        """Returns whether the member counts in the figures that people see, such as the speed."""
        return member.alive(now) and member.peer not in self.ignored and member.is_training

    def tells_all(self, now: float) -> bool:
        """Returns whether the swarm is small enough for all-to-all messages."""
        alive = (m for m in reversed(self.members.values()) if m.alive(now))
        return next(islice(alive, ALL_TO_ALL_MAX, None), None) is None

    def recent_heartbeats(
        self, now: float, at_most: int = SAMPLE_MAX
    ) -> list[tuple[Member, Heartbeat]]:
        """Returns live members with their last direct heartbeat, the newest first."""
        heard: list[tuple[Member, Heartbeat]] = []
        counted = set()
        member_of = self.member_of
        for member in reversed(self._voices.values()):
            if member.heartbeat and member.alive_until >= now and not member.left:
                heard.append((member, member.heartbeat))
                counted.add(member_of(member.peer) if member_of else member.peer)
                if len(counted) == at_most:
                    break
        return heard

    def last_heard(self, num: int) -> list[Member]:
        """Returns the senders of the newest direct heartbeats, whether or not they still live."""
        return list(islice(reversed(self._voices.values()), num))

    def ready(self, now: float, at_most: int = SAMPLE_MAX) -> list[tuple[Member, Heartbeat]]:
        """Returns those of `recent_heartbeats` that can contribute."""
        heard = self.recent_heartbeats(now, at_most)
        return [(m, h) for m, h in heard if h.ready and m.peer not in self.ignored]

    def candidate(self, peer: PeerId) -> float | None:
        """Returns the peer's uplink if it could synchronize, else None."""
        member = self.members.get(peer)
        return member.uplink_mb_s if member and member.ready and not member.left else None

    def audience(self, now: float, rng: random.Random) -> list[PeerId]:
        """Picks a heartbeat's recipients: all or a few live members, and up to two silent ones."""
        members = self._sample(LOOK_MAX, rng)
        alive = [m.peer for m in members if m.alive(now)]
        silent = [
            m.peer
            for m in members
            if not m.alive(now) and not m.left and now - max(m.since, m.last_news) < FORGET_S
        ]
        chosen = alive if len(alive) <= ALL_TO_ALL_MAX else rng.sample(alive, FANOUT)
        return chosen + rng.sample(silent, min(2, len(silent)))

    def _sample(self, num: int, rng: random.Random) -> list[Member]:
        """Returns all members, or a sample in a large swarm, sorted."""
        names = list(self.members)
        return [self.members[peer] for peer in sorted(_drawn(names, num, rng))]

    def sightings(self, now: float, rng: random.Random) -> tuple[Sighting, ...]:
        """Returns the sightings for a heartbeat.

        They name all live members. In a large swarm, they name those with the newest news, and as
        many again that are drawn at random.
        """
        members = self.members
        num_newest = len(members)
        drawn: list[PeerId] = []
        if len(members) > SIGHTINGS_MIN:
            num_sightings = max(SIGHTINGS_MIN, min(len(members) // FANOUT, SIGHTINGS_MAX))
            num_newest = num_sightings // 2
            drawn = rng.sample(list(members), num_newest)
        alive = (m for m in reversed(members.values()) if m.alive(now))
        named = {m.peer: m for m in islice(alive, num_newest)}
        named |= {peer: members[peer] for peer in drawn if members[peer].alive(now)}
        return tuple(
            Sighting(m.peer, m.incarnation, m.sequence, m.ready, m.uplink_mb_s)
            for m in named.values()
        )


def _drawn(names: list[PeerId], num: int, rng: random.Random) -> list[PeerId]:
    return names if len(names) <= num else rng.sample(names, num)


def weight(uplink_mb_s: float) -> float:
    """Returns an uplink's weight in elections: the nearest power of two, within bounds.

    An uplink that has not been measured, and so is 0, counts as 1 MB/s.
    """
    if uplink_mb_s <= 0:
        return 1.0
    return float(2.0 ** round(math.log2(min(max(uplink_mb_s, 2**-4), 2**4))))
