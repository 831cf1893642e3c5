"""The status section that shows a node's pause and limits, and the headers that change them."""

from dataclasses import dataclass, field
from typing import Annotated

from p2pdiloco_daemon.status.figures import Metric

ACTION_HEADER = "X-P2PDiloco"
"""The header that every request that changes something must have. A custom header makes a browser
ask this server first, before it sends a request from another site."""


def request_headers(token: str) -> dict[str, str]:
    """Returns the headers with which a client may read the whole status, and control the node."""
    return {ACTION_HEADER: "1", "Authorization": f"Bearer {token}"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    cause: str
    """One of "asked", "hours", "battery", "traffic" and "memory". While the node lacks a resource
    that it needs to start again, it is "disk", "free_memory" or "port"."""
    until: float | None
    """When the pause ends, in Unix seconds, or None if that is not known."""
    sentence: str


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitTexts:
    """Each limit as `p2pdiloco limit` takes it; None where there is none."""

    upload: str | None = None
    memory: str | None = None
    threads: str | None = None
    hours: str | None = None
    traffic: str | None = None
    writes: str | None = None
    on_battery: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Control:
    """The pause and the limits in force."""

    pause: Pause | None = None
    limits: LimitTexts = field(default_factory=LimitTexts)
    threads: Annotated[int, Metric("threads", "CPU threads to train with.")] = 1
    traffic_bytes: Annotated[
        int, Metric("period_traffic_bytes", "Bytes sent and received in the limit's period.")
    ] = 0
    """Without a traffic limit, the period is today."""
    problem: str | None = None
    """Why the pause, the limits or the traffic count could not be saved."""
