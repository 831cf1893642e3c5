"""The input and the result of `visit`, which can be imported without torch."""

from dataclasses import dataclass
from pathlib import Path

from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.doctor.dialing import Attempt
from p2pdiloco_daemon.storage.node_directory import NodeDirectory


@dataclass(frozen=True, slots=True, kw_only=True)
class Visitor:
    run: NodeDirectory
    key: Path
    peer: str
    certificate: bytes
    """Empty if there is none to show."""
    listen: tuple[str, int]
    measures: bool
    """Whether to test the upload and the way back."""
    upload_cap_bytes_per_s: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Upload:
    bytes_per_s: float | None = None
    is_cut_short: bool = False
    """Whether the node's cap has ended the measurement, which makes it a lower bound."""
    is_served: bool = True
    failure: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class VisitReport:
    attempts: tuple[Attempt, ...]
    obstacle: tuple[str, str] | None = None
    """The reason why no handshake was tried, and the advice."""
    peer: str | None = None
    """The first of the peers that have shaken hands. The rest is about that one."""
    failure: str | None = None
    refusal: str | None = None
    incompatibility: str | None = None
    spec: RunSpec | None = None
    clock_ahead_s: float | None = None
    upload: Upload | None = None
    """None if the visit has ended before this and the following."""
    is_dialable: bool | None = None
    has_relay: bool = False
