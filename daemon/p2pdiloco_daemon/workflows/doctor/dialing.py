"""The part of a visit to a run's peers that needs neither libp2p nor torch.

`dial_all` resolves and dials each address. `visit.py` goes on from those attempts, as a `Visitor`,
and returns a `VisitReport`.
"""

import re
import socket
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path

from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p.nat.reach import PeerPath
from p2pdiloco_bootstrap.membership.invite import BOOTSTRAPS_MAX
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.workflows.doctor.deadline import within

TIMEOUT_S = 8.0
"""The time limit for a name lookup, and for a connection. A node waits just as long."""
IPS_MAX = 4
"""The most IP addresses of one name that are tried, since each may take the whole timeout."""

_ADDRESS = re.compile(r"/(ip4|ip6|dns|dns4|dns6)/([^/]+)/tcp/([0-9]{1,5})(?:/.*)?/p2p/(\w+)")
_FAMILIES = {"4": socket.AF_INET, "6": socket.AF_INET6}


class Stage(StrEnum):
    """The stages of reaching a peer, in order."""

    ADDRESS = "address"
    LOOKUP = "name lookup"
    CONNECTION = "connection"
    HANDSHAKE = "handshake"


@dataclass(frozen=True, slots=True)
class Attempt:
    """The last stage that was tried for an address, and why it failed, if it did."""

    address: str
    stage: Stage
    failure: str | None = None
    is_refused: bool = False
    """Whether the machine answered, but nothing listens on that port."""

    @property
    def peer(self) -> str:
        return self.address.rpartition("/p2p/")[2]

    @property
    def transport(self) -> str:
        return self.address.rpartition("/p2p/")[0] or self.address

    @property
    def is_tunnelled(self) -> bool:
        return self.transport == "/tunnel"

    def words(self) -> str:
        """Describes the address, and the result of each stage that was tried."""
        stages = [Stage.CONNECTION, Stage.HANDSHAKE]
        if self.address.startswith("/dns"):
            stages.insert(0, Stage.LOOKUP)
        passed = stages[: stages.index(self.stage)] if self.stage in stages else []
        results = [f"{each} ok" for each in passed]
        results.append(
            f"{self.stage} failed: {self.failure}" if self.failure else f"{self.stage} ok"
        )
        return f"{self.transport[:120]}: {', '.join(results)}"


def dial_all(addresses: Sequence[str]) -> tuple[Attempt, ...]:
    """Tries a TCP connection to all addresses at once. This blocks."""
    with ThreadPoolExecutor(BOOTSTRAPS_MAX) as threads:
        return tuple(threads.map(_dial, addresses[:BOOTSTRAPS_MAX]))


@dataclass(frozen=True, slots=True, kw_only=True)
class Visitor:
    """Who the doctor is during a visit, and what it may test."""

    run: NodeDirectory
    key: Path
    peer: str
    certificate: bytes
    """The packed certificate, or empty if there is none to show."""
    listen: tuple[str, int]
    measures: bool
    """Whether to measure the upload, and to test whether the peer can dial back."""
    upload_cap_bytes_per_s: float | None
    relay_urls: tuple[str, ...] = ()
    """The relays at which the visitor's tunnel meets the peers. Without any, it has no tunnel."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelSummary:
    """What a visit has found out about the tunnel."""

    state: str
    has_relay: bool
    has_outer_address: bool
    why_not_direct: str
    """The likely cause if a path is relayed."""
    paths: Mapping[str, PeerPath]
    """The best path to each peer of the invite, whether or not it uses the tunnel."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Upload:
    """The result of measuring the upload speed."""

    bytes_per_s: float | None = None
    is_cut_short: bool = False
    """Whether the node's cap ended the measurement early, which makes the speed a lower bound."""
    is_served: bool = True
    """Whether the peer accepts probes at all."""
    is_spared: bool = False
    """Whether no probe was sent, because it would have gone through a free relay."""
    failure: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class VisitReport:
    """What a visit has found. A field keeps its default if the visit did not get that far."""

    attempts: tuple[Attempt, ...]
    obstacle: tuple[str, str] | None = None
    """Why no handshake was tried, and what to do about it."""
    peer: str | None = None
    """The peer that was visited after a successful handshake. The fields below describe it."""
    failure: str | None = None
    refusal: str | None = None
    incompatibility: str | None = None
    spec: RunSpec | None = None
    clock_ahead_s: float | None = None
    upload: Upload | None = None
    """None if the visit ended before the upload and the reachability were tested."""
    is_dialable: bool | None = None
    has_relay: bool = False
    tunnel: TunnelSummary | None = None


def _dial(address: str) -> Attempt:
    """Tries one address. For a relayed address, it tries only the relay."""
    parts = _ADDRESS.fullmatch(address)
    if not parts or int(parts[3]) >= 1 << 16:
        return Attempt(address, Stage.ADDRESS, "this is not the TCP address of a peer")
    family = _FAMILIES.get(parts[1][-1], socket.AF_UNSPEC)
    look_up = partial(socket.getaddrinfo, parts[2], int(parts[3]), family, socket.SOCK_STREAM)
    try:
        found = within(TIMEOUT_S, look_up)
    except (OSError, ValueError) as error:
        return Attempt(address, Stage.LOOKUP, _reason(error))
    first_error: OSError | None = None
    for family, kind, _, _, target in found[:IPS_MAX]:
        try:
            with socket.socket(family, kind) as connection:
                connection.settimeout(TIMEOUT_S)
                connection.connect(target)
            return Attempt(address, Stage.CONNECTION)
        except OSError as error:
            first_error = first_error or error
    failure = _reason(first_error) if first_error else None
    return Attempt(
        address, Stage.CONNECTION, failure, isinstance(first_error, ConnectionRefusedError)
    )


def _reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {TIMEOUT_S:.0f} s"
    return str(getattr(error, "strerror", None) or error).lower()
