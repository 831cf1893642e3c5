"""The input and the result of `visit`. They are apart from it, so they import without torch."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p.nat.reach import PeerPath
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.workflows.doctor.dialing import Attempt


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
