"""The messages between a host and its tunnel process, each one line of JSON.

Peers are named by their public keys in hex, so that the child needs no cryptography of ours.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import get_args

LINE_BYTES_MAX = 1 << 20
"""The longest message. The keys of 2,000 members take 140 kB."""

DIAL_TIMEOUT_S = 10.0
"""The time limit for finding a peer, and that for the handshake. iroh itself would wait 30 s."""

NO_ANSWER = f"no answer within {DIAL_TIMEOUT_S:.0f} s"

PUNCH_S = 2.0
"""How long a dial waits for a direct path, which takes a few round trips between usual NATs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    secret: str
    listen_host: str
    listen_port: int
    """The UDP port to bind. If it is taken, the child chooses another."""
    target: Sequence[str] = ()
    """The IP address and port of p2pd. Without them, the child accepts no streams."""
    relay_faults: Mapping[str, str] = field(default_factory=dict)
    """The relays that the previous child had set aside, as in its last `Report`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Configure:
    """Replaces all settings that can change while the child runs."""

    relays: Sequence[str] = ()
    meeting_points: Sequence[str] = ()
    """The URLs of further relays, which serve only the run's members."""
    mirrors: Sequence[Sequence[str]] = ()
    """The key, host and UDP port of each tunnel that tells us our outer address."""
    outer_hosts: Sequence[str] = ()
    """The names or addresses of our own router, for when the only mirror is behind it too."""
    members: Sequence[str] = ()
    """The peers that the host has admitted. All others are strangers."""


@dataclass(frozen=True, slots=True)
class Dial:
    """Asks for a link to a peer. The child answers with `Dialed`."""

    key: str
    was_absent: bool = False
    """Whether the last dial got no answer, in which case this one sends less."""


@dataclass(frozen=True, slots=True)
class HangUp:
    """Closes the links to a peer."""

    key: str


@dataclass(frozen=True, slots=True)
class Poll:
    """Asks for a `Report`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialed:
    """The result of a `Dial`: either an `address` or a `failure`."""

    key: str
    address: str = ""
    """The multiaddr on loopback that leads to the peer's p2pd."""
    failure: str = ""
    has_timed_out: bool = False
    """Whether the dial failed because nothing answered."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkReport:
    """The state of one QUIC connection."""

    key: str
    relay: str | None
    """The URL of the relay that carries the connection, or None if its path is direct."""
    remote_address: str | None
    """The peer's HOST:PORT if the path is direct."""
    relayed_s: float
    """The time since the connection was last direct, or else since it began."""
    round_trip_ms: int
    local_addresses: Sequence[str]
    """The multiaddrs at which p2pd sees the connections that this link carries."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The child's state. The child also sends it unasked, before p2pd can see a new connection."""

    home_relay: str | None = None
    """The URL of the relay that has accepted us, and at which peers find us."""
    relay_faults: Mapping[str, str] = field(default_factory=dict)
    """Why each relay is set aside, by its URL."""
    client_faults: Mapping[str, str] = field(default_factory=dict)
    """Why our own client fails at each relay that works for iroh."""
    is_unreachable: bool = False
    """Whether the home relay works, but the child's endpoint does not answer through it."""
    outer_addresses: Sequence[str] = ()
    """Our HOST:PORT on the internet, as far as it is known."""
    port: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    """This count and `sent_bytes` begin at the child's start, and include all overhead."""
    links: Sequence[LinkReport] = ()

    @property
    def has_outer_address(self) -> bool:
        return bool(self.outer_addresses)


Message = Start | Configure | Dial | HangUp | Poll | Dialed | Report

_KINDS: dict[str, type[Message]] = {kind.__name__: kind for kind in get_args(Message)}


def encode(message: Message) -> bytes:
    return json.dumps([type(message).__name__, asdict(message)]).encode() + b"\n"


def decode(line: bytes) -> Message:
    """Reads a line that `encode` has written in a process of ours."""
    kind, fields = json.loads(line)
    if "links" in fields:
        fields["links"] = [LinkReport(**link) for link in fields["links"]]
    return _KINDS[kind](**fields)
