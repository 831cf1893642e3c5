"""Status section for a node's pause and limits."""

from dataclasses import dataclass, field
from typing import Annotated

from p2pdiloco_daemon.status.figures import Metric

ACTION_HEADER = "X-P2PDiloco"
"""A custom header makes a browser ask first before it sends the request to another origin."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    cause: str
    """"asked", "hours", "battery", "traffic" or "memory". It is "disk", "free_memory" or "port"
    while the node lacks that to start again."""
    until: float | None
    """Unix seconds; None if no time is known."""
    sentence: str
    """Such as "Paused until 18:00."."""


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
    pause: Pause | None = None
    limits: LimitTexts = field(default_factory=LimitTexts)
    threads: Annotated[int, Metric("threads", "CPU threads to train with.")] = 1
    traffic_bytes: Annotated[
        int, Metric("period_traffic_bytes", "Bytes sent and received in the limit's period.")
    ] = 0
    """In the period of the traffic limit, or today if there is none."""
    problem: str | None = None
    """Why the pause, the limits or the traffic count could not be saved."""
