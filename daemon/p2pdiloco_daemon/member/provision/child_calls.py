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
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec, HubSource, RunSpec
from p2pdiloco_daemon.system.processes.call import ChildFunction

PROGRESS_EVERY_S = 0.2
PROGRESS_EVERY_BYTES = 1 << 19
"""A download reports its progress after at most this many bytes, and waits for the upload cap at
each report. Acknowledging this many bytes takes at most half a second of the lowest cap."""


@dataclass(frozen=True, slots=True)
class ByteCount:
    """A child's report of its progress, in bytes."""

    done: int
    total: int | None
    new: int
    """The bytes since the last report. Those of an earlier attempt are not counted."""


@dataclass(frozen=True, slots=True)
class DownloadRequest:
    """Asks a child to download the rest of one file from the hub."""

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
    """The error number if the cause is a full disk and not the hub, and otherwise None."""


@dataclass(frozen=True, slots=True)
class FirstStatesRequest:
    """Asks a child to build version 0 of the fragments from a downloaded checkpoint."""

    spec: RunSpec
    root: Path
    """The folder of the run's files, with the checkpoint in `base/`."""


@dataclass(frozen=True, slots=True)
class TokenizeRequest:
    """Asks a child to turn a member's own data into shards."""

    data: DataSpec
    task: TaskName
    root: Path
    """The folder of the run's files."""
    paths: tuple[str, ...]
    """The member's data, as absolute paths or patterns."""
    settings: tuple[str, ...] = ()
    """How the member wants it read, as `data.KEY=VALUE`."""
    num_cores: int = 1


DOWNLOAD: ChildFunction[DownloadRequest, ByteCount, Refusal | None] = ChildFunction(
    "p2pdiloco_daemon.member.provision.hub_process",
    DownloadRequest,
    ByteCount,
    cast(Any, Refusal | None),
)
FIRST_STATES = ChildFunction(
    "p2pdiloco_daemon.member.provision.first_states_process",
    FirstStatesRequest,
    NoneType,
    list[int],
)
TOKENIZE = ChildFunction(
    "p2pdiloco_daemon.member.provision.tokenize_process", TokenizeRequest, ByteCount, list[str]
)
"""Replies with the lines of the report on the data."""


@contextmanager
def batched_progress(report: Callable[[ByteCount], None]) -> Iterator[Progress]:
    """Yields a progress callback that calls `report` only at intervals, and once at the end."""
    count: ByteCount | None = None
    due_at = -inf

    def progress(done: int, total: int | None) -> None:
        nonlocal count, due_at
        # These may be numpy integers.
        done = int(done)
        total = int(total) if total else None
        unreported = count.new + done - count.done if count else 0
        count = ByteCount(done, total, unreported)
        if count.new >= PROGRESS_EVERY_BYTES or time.monotonic() >= due_at:
            report(count)
            count = ByteCount(done, total, 0)
            due_at = time.monotonic() + PROGRESS_EVERY_S

    try:
        yield progress
    finally:
        if count and count.new:
            report(count)
