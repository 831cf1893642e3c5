"""A simulated network: bandwidth, delay, loss, duplicates, partitions, NATs.

Bodies (outer gradients, merges, states) queue on the sender's uplink and the receiver's downlink,
so n requests to one machine take n times as long. Control messages are a few kilobytes: they are
delayed and reordered but use no bandwidth.
"""

import random
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from p2pdiloco.protocol.ids import PeerId

MBIT = 1e6 / 8
"""One Mbit/s in bytes per second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Quality:
    """The quality of a network. `delay_s` is the mean of an exponential jitter on top of the links'
    latency, which reorders messages. `loss` and `duplicate` are probabilities per message."""

    delay_s: float = 0.02
    loss: float = 0.0
    duplicate: float = 0.0


HOME = Quality(loss=0.002, duplicate=0.001)
"""Typical quality between home connections."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """A machine's access link, with its one-way latency. A `nat` blocks inbound connections."""

    up_mbit_s: float = 1000.0
    down_mbit_s: float = 1000.0
    latency_s: float = 0.005
    nat: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkKind:
    """The (min, max) ranges that links are drawn from. `nat` is the share behind a NAT."""

    up_mbit_s: tuple[float, float] = (1000.0, 1000.0)
    down_mbit_s: tuple[float, float] = (1000.0, 1000.0)
    latency_s: tuple[float, float] = (0.005, 0.005)
    nat: float = 0.0

    def draw(self, rng: random.Random) -> Link:
        return Link(
            up_mbit_s=rng.uniform(*self.up_mbit_s),
            down_mbit_s=rng.uniform(*self.down_mbit_s),
            latency_s=rng.uniform(*self.latency_s),
            nat=rng.random() < self.nat,
        )


HALL_LINKS = LinkKind()
"""A LAN, for tests in which the network should not matter."""
HOME_LINKS = LinkKind(
    up_mbit_s=(10.0, 40.0), down_mbit_s=(50.0, 100.0), latency_s=(0.01, 0.06), nat=0.5
)
"""Cable and DSL links, half of them behind a NAT."""
RELAY_LINK = Link(latency_s=0.01)
"""The bootstrap peer is in a data centre."""


@dataclass(slots=True)
class _LinkQueues:
    """The times at which a machine's uplink and downlink become idle."""

    link: Link
    up_free: float = 0.0
    down_free: float = 0.0


class Network:
    """Decides which machines reach each other, and when messages and bodies arrive."""

    def __init__(self, rng: random.Random, quality: Quality):
        self.rng = rng
        self.quality = quality
        self.usual = quality
        self.relay_is_up = True
        self.served_bytes: Counter[PeerId] = Counter()
        """Body bytes sent by each machine."""
        self.downlink_caps: dict[PeerId, float] = {}
        """The Mbit/s of the downlinks that a fault has slowed."""
        self._relay = _LinkQueues(RELAY_LINK)
        self._queues: dict[PeerId, _LinkQueues] = {}
        self._side: dict[PeerId, int] = {}
        self._blocked: Counter[tuple[PeerId, PeerId]] = Counter()

    def attach(self, name: PeerId, link: Link) -> None:
        self._queues[name] = _LinkQueues(link)

    def link(self, name: PeerId) -> Link:
        return self._queues[name].link

    # ---------------------------------------------------------------- reachability

    def carries(self, sender: PeerId, receiver: PeerId) -> bool:
        """Whether traffic from the sender reaches the receiver."""
        if sender == receiver:
            return True
        same_side = self._side.get(sender, 0) == self._side.get(receiver, 0)
        if not same_side or self._blocked[sender, receiver]:
            return False
        return self.relay_is_up or not self._relayed(sender, receiver)

    def connected(self, one: PeerId, other: PeerId) -> bool:
        """Whether a request comes through and its answer comes back."""
        return self.carries(one, other) and self.carries(other, one)

    def _relayed(self, one: PeerId, other: PeerId) -> bool:
        """Whether both are behind NATs and so need the relay."""
        return self._queues[one].link.nat and self._queues[other].link.nat

    # ---------------------------------------------------------------- timing

    def arrivals(self, sender: PeerId, receiver: PeerId) -> list[float]:
        """Returns the seconds until each copy of a message arrives. A lost message has
        no copies."""
        rng = self.rng
        quality = self.quality
        if not self.carries(sender, receiver) or rng.random() < quality.loss:
            return []
        copies = 2 if rng.random() < quality.duplicate else 1
        return [self._delay_s(sender, receiver) for _ in range(copies)]

    def round_trip_s(self, one: PeerId, other: PeerId) -> float:
        """Draws the round-trip time of a request. The stream is reliable, so nothing is lost."""
        return 2 * self._delay_s(one, other)

    def _delay_s(self, one: PeerId, other: PeerId) -> float:
        latency_s = self._queues[one].link.latency_s + self._queues[other].link.latency_s
        if self._relayed(one, other):
            latency_s += 2 * RELAY_LINK.latency_s
        return latency_s + self.rng.expovariate(1 / self.quality.delay_s)

    def carry(self, sender: PeerId, receiver: PeerId, num_bytes: int, now: float) -> float:
        """Queues a body on both links and returns when its last byte arrives."""
        if sender == receiver:
            return now
        self.served_bytes[sender] += num_bytes
        source = self._queues[sender]
        sink = self._queues[receiver]
        sent = self.sent_at(sender, num_bytes, now)
        source.up_free = sent
        if self._relayed(sender, receiver):
            relay = self._relay
            relay.up_free = _finish_time(relay.up_free, now, num_bytes, relay.link.up_mbit_s)
            sent = max(sent, relay.up_free)
        down_mbit_s = self.downlink_caps.get(receiver, sink.link.down_mbit_s)
        taken = _finish_time(sink.down_free, now, num_bytes, down_mbit_s)
        arrived = max(sent, taken)
        sink.down_free = arrived
        return arrived + self.round_trip_s(sender, receiver)

    def sent_at(self, sender: PeerId, num_bytes: int, now: float) -> float:
        """Returns when the sender's uplink would finish sending a body requested now."""
        queues = self._queues[sender]
        return _finish_time(queues.up_free, now, num_bytes, queues.link.up_mbit_s)

    # ---------------------------------------------------------------- faults

    def split(self, sides: Sequence[Iterable[PeerId]]) -> None:
        """Partitions the network. Machines that are not listed join the first side."""
        self._side = {name: index for index, side in enumerate(sides) for name in side}

    def heal(self) -> None:
        self._side = {}

    def block(self, sender: PeerId, receiver: PeerId) -> None:
        """Blocks this direction. Calls nest: each needs its own `unblock`."""
        self._blocked[sender, receiver] += 1

    def unblock(self, sender: PeerId, receiver: PeerId) -> None:
        self._blocked[sender, receiver] -= 1


def _finish_time(free_at: float, now: float, num_bytes: int, mbit_s: float) -> float:
    """Returns when a serial queue that is idle from `free_at` has sent `num_bytes`."""
    return max(free_at, now) + num_bytes / (mbit_s * MBIT)
