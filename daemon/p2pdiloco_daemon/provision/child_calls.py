"""The functions that provisioning calls in child processes, with their types."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from pathlib import Path
from types import NoneType
from typing import Any, cast

from p2pdiloco.data.records import Progress
from p2pdiloco.registry import DataFormat
from p2pdiloco.spec import DataSpec, HubSource, RunSpec
from p2pdiloco_daemon.system.processes.call import ChildFunction

PROGRESS_EVERY_S = 0.2
PROGRESS_EVERY_BYTES = 1 << 19
"""A download waits for the upload cap at each report. The acknowledgements of this many bytes take
at most half a second of the lowest cap."""


@dataclass(frozen=True, slots=True)
class ByteCount:
    done: int
    total: int | None
    new: int
    """Since the last report, without the bytes of an earlier attempt."""


@dataclass(frozen=True, slots=True)
class DownloadRequest:
    hub: HubSource
    name: str
    num_bytes: int
    partial: Path
    """The file to append to."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """The reason why a download has ended early."""

    reason: str
    status: int | None = None
    retry_after_s: float = 0.0
    is_final: bool = False
    """Whether another attempt would end the same way."""
    disk_errno: int | None = None
    """It is set if the cause is not the hub, but a full disk."""


@dataclass(frozen=True, slots=True)
class FirstStatesRequest:
    spec: RunSpec
    root: Path
    """The folder of the run's files, with the checkpoint in `base/`."""


@dataclass(frozen=True, slots=True)
class TokenizeRequest:
    data: DataSpec
    data_format: DataFormat
    root: Path
    """The folder of the run's files."""
    paths: tuple[str, ...]
    """The member's data, as absolute paths or patterns."""


DOWNLOAD: ChildFunction[DownloadRequest, ByteCount, Refusal | None] = ChildFunction(
    "p2pdiloco_daemon.provision.hub_process", DownloadRequest, ByteCount, cast(Any, Refusal | None)
)
FIRST_STATES = ChildFunction(
    "p2pdiloco_daemon.provision.first_states_process", FirstStatesRequest, NoneType, list[int]
)
TOKENIZE = ChildFunction(
    "p2pdiloco_daemon.provision.tokenize_process", TokenizeRequest, ByteCount, list[str]
)
"""Replies with the lines of the report on the data."""


@contextmanager
def batched_progress(report: Callable[[ByteCount], None]) -> Iterator[Progress]:
    """Yields a callback that calls `report` at intervals, and reports the rest at the end."""
    count: ByteCount | None = None
    due_at = -inf

    def progress(done: int, total: int | None) -> None:
        nonlocal count, due_at
        done, total = int(done), int(total or 0) or None  # they may be numpy's
        count = ByteCount(done, total, count.new + done - count.done if count else 0)
        if count.new >= PROGRESS_EVERY_BYTES or time.monotonic() >= due_at:
            report(count)
            count, due_at = ByteCount(done, total, 0), time.monotonic() + PROGRESS_EVERY_S

    try:
        yield progress
    finally:
        if count and count.new:
            report(count)
