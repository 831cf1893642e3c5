"""Measures the machine's load once a second, so that the pacer can choose good times to merge.

The pacer is the part of the core that may move a merge to a quieter moment. It gets one
`MachineMeasured` event a second.

The load has four sources: other programs' CPU use, the uplink, queued disk writes, and served
requests. Another program that serves requests on this machine may report its latencies
(`POST /api/served`), from which the node learns how much a merge delays answers. While no server
reports, the node learns that from the completions of its own rollout worker.
"""

import asyncio
import logging
from collections import deque
from dataclasses import dataclass, replace
from typing import Annotated, NamedTuple, Protocol

import psutil
from pydantic import Field, TypeAdapter, ValidationError

from p2pdiloco.bandwidth.uplink import DELAY_S
from p2pdiloco.errors import UserError
from p2pdiloco.pacing.calibration import LatencySample
from p2pdiloco.pacing.completions import CompletionLog
from p2pdiloco.pacing.pacer import Served
from p2pdiloco.pacing.policies import Pressure
from p2pdiloco.protocol import events
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

POLL_S = 0.25
"""Transfers and the worker thread are sampled at this interval."""
SAMPLES_PER_UPDATE = 4
"""The pacer is updated after this many samples."""
SPANS_KEPT = 240
"""The number of sampled intervals that are kept, which is one minute's worth. An answer that is
reported later than that counts as undisturbed by merges."""
SILENT_S = 10.0
"""A local server that reports nothing for this long counts as gone."""
ANSWERS_MAX = 1000
"""The most answers in one report. That is more than a machine gives in a second."""
_STEADY_TRAFFIC = ("message", "records", "spec")
"""The kinds of traffic that never stop, and so are no sign of a merge in flight."""

logger = logging.getLogger(__name__)

Duration = Annotated[float, Field(ge=0, le=3600, allow_inf_nan=False)]
Load = Annotated[float, Field(ge=0, le=1e6, allow_inf_nan=False)]


class ServedAnswer(NamedTuple):
    """A request that a local server answered `seconds_ago`.

    `load` is the demand on the server when the request came. The best measure of it is requests per
    second, averaged over a few seconds.
    """

    seconds_ago: Duration
    latency_s: Duration
    load: Load


@dataclass(frozen=True, slots=True)
class ServedReport:
    """The report that a server on this machine posts about once a second.

    It has the server's latency target, its present load, and the answers since its last report.
    """

    target_s: Duration
    load: Load
    answers: Annotated[tuple[ServedAnswer, ...], Field(max_length=ANSWERS_MAX)]


_REPORT = TypeAdapter(ServedReport)


class ServedLog:
    """Buffers a local server's reports for the pacer.

    `busy` is the server's seconds of answering per second, which is its mean number of active
    requests. Reports and reads are not synchronized, so a read that finds no new report repeats the
    last rates.
    """

    def __init__(self) -> None:
        self._target_s = self._load = 0.0
        self._answers: deque[tuple[float, ServedAnswer]] = deque(maxlen=ANSWERS_MAX)
        """The answers since the last read, each after the time at which it was given."""
        self._heard_at: float | None = None
        self._reported = False
        """Whether a report has arrived since the last read."""
        self._passed_s = 0.0
        """The time since the pacer was last told of a report."""
        self._rate = self.busy = 0.0

    def take(self, body: bytes) -> None:
        """Adds a report that is given as JSON. Raises UserError if it is invalid."""
        try:
            report = _REPORT.validate_json(body)
        except ValidationError as error:
            first = error.errors()[0]
            where = ".".join(str(part) for part in first["loc"]) or "report"
            raise UserError(f"{where}: {first['msg']}") from error
        now = asyncio.get_running_loop().time()
        self._target_s = report.target_s
        self._load = report.load
        self._heard_at = now
        self._reported = True
        self._answers.extend((now - answer.seconds_ago, answer) for answer in report.answers)

    def since_last(self, now: float, spent_s: float, spans: MergeSpans) -> Served | None:
        """Returns what was served since the last call, which was `spent_s` ago.

        Returns None if no local server is reporting.
        """
        if self._heard_at is None or now > self._heard_at + SILENT_S:
            self._answers.clear()
            self._passed_s = self._rate = self.busy = 0.0
            return None
        answers = tuple(
            LatencySample(a.latency_s, a.load, spans.overlap(at - a.latency_s, at))
            for at, a in self._answers
        )
        self._answers.clear()
        self._passed_s += spent_s
        if self._reported:
            self._rate = len(answers) / self._passed_s
            self.busy = sum(answer.latency_s for answer in answers) / self._passed_s
            self._reported = False
            self._passed_s = 0.0
        return Served(self._target_s, self._load, self._rate, answers)


class MergeSpans:
    """The sampled intervals in which a transfer or merge of this node was in flight."""

    def __init__(self) -> None:
        self._spans: deque[tuple[float, float]] = deque(maxlen=SPANS_KEPT)
        self._before: tuple[int, int] | None = None
        self._sampled_at = 0.0

    def sample(self, now: float, moved: int, computed: int, *, computing: bool) -> None:
        """Takes a sample, and records the interval since the last one if a merge was busy in it.

        `moved` is the total of payload bytes sent and received, and `computed` is the total of jobs
        that the worker thread has finished.
        """
        seen = moved, computed
        if computing or (self._before is not None and seen != self._before):
            self.add(self._sampled_at, now)
        self._before = seen
        self._sampled_at = now

    def add(self, start: float, end: float) -> None:
        self._spans.append((start, end))

    def overlap(self, start: float, end: float) -> bool:
        """Returns whether a transfer or merge was in flight between `start` and `end`."""
        return any(began < end and start < ended for began, ended in self._spans)


class Processors:
    """Measures the share of this machine's processors that other programs use."""

    def __init__(self) -> None:
        self._own = psutil.Process()
        self._before = self._read()

    def share_of_others(self) -> float:
        """Returns the share since the last call, or 0 if the system does not report it."""
        try:
            before = self._before
            self._before = self._read()
        except OSError as error:  # The process may be out of file descriptors.
            logger.debug("the use of the processors is not known: %s", error)
            return 0.0
        total_s, idle_s, own_s = (b - a for a, b in zip(before, self._before, strict=True))
        if total_s <= 0:
            return 0.0
        return min(1.0, max(0.0, (total_s - idle_s - own_s) / total_s))

    def _read(self) -> tuple[float, float, float]:
        """Returns the machine's total CPU seconds, its idle ones, and this daemon's own.

        The daemon's seconds include those of its running and ended children.
        """
        times = psutil.cpu_times()
        own_s = 0.0
        for process in (self._own, *self._own.children(recursive=True)):
            try:
                used = process.cpu_times()
            except psutil.Error:  # The process has just ended.
                continue
            own_s += used.user + used.system + used.children_user + used.children_system
        # Linux's fields after the eighth are guest times, which `user` and `nice` already include.
        return sum(times[:8]), times.idle + getattr(times, "iowait", 0.0), own_s


class Saves(Protocol):
    """Tells whether the learner is writing its checkpoint."""

    saving: bool


class Serves(Protocol):
    """Tells which requests the rollout worker has in progress, and which it has completed."""

    running: int
    waiting: int
    completions: CompletionLog
    installs: deque[tuple[float, float]]
    """The start and end of each install of new weights. `_own_answers` removes what it reads."""


async def measure_machine(
    served: ServedLog,
    storage: NodeStorage,
    shell: NodeShell,
    traffic: Traffic,
    learner: Saves,
    rollouts: Serves | None = None,
    token_target_s: float | None = None,
) -> None:
    """Posts a `MachineMeasured` event once a second, until it is cancelled.

    The serving pressure is the mean number of active requests, capped at 1. It adds up those of a
    local server (`ServedLog.busy`) and those of the rollout worker. `token_target_s` is the latency
    target of the worker's answers, in seconds per token (`--pacing-target`).
    """
    loop = asyncio.get_running_loop()
    spans = MergeSpans()
    processors = Processors()
    updated_at = loop.time()
    while True:
        saving = False
        active_requests = 0
        for _ in range(SAMPLES_PER_UPDATE):
            await asyncio.sleep(POLL_S)
            saving |= learner.saving or storage.disk.is_waiting
            active_requests += rollouts.running + rollouts.waiting if rollouts else 0
            moved = _payload_bytes(traffic)
            spans.sample(loop.time(), moved, storage.num_computed, computing=storage.is_computing)
        now = loop.time()
        own = _own_answers(rollouts, spans, updated_at, now, token_target_s) if rollouts else None
        answers = served.since_last(now, now - updated_at, spans) or own
        if answers:
            answers = replace(answers, syncing=spans.overlap(updated_at, now))
        # This walks all processes of the machine, which is too slow for the event loop.
        other_programs = await asyncio.to_thread(processors.share_of_others)
        pressure = Pressure(
            link=_uplink_utilization(traffic, now),
            serving=min(1.0, served.busy + active_requests / SAMPLES_PER_UPDATE),
            checkpoint=1.0 if saving else 0.0,
            owner=other_programs,  # This is the machine's owner, not the run's.
        )
        shell.post(events.MachineMeasured(pressure, answers))
        updated_at = now


def _own_answers(
    rollouts: Serves, spans: MergeSpans, updated_at: float, now: float, target_s: float | None
) -> Served | None:
    """Returns the rollout worker's completions.

    The times in which it installs weights count as merging.
    """
    while rollouts.installs:
        spans.add(*rollouts.installs.popleft())
    own = rollouts.completions.since_last(now, now - updated_at, spans.overlap, target_s)
    return own and replace(own, active=rollouts.running + rollouts.waiting)


def _payload_bytes(traffic: Traffic) -> int:
    """Returns the total bytes sent and received, without the kinds of traffic that never stop."""
    both = (traffic.up, traffic.down)
    return sum(each.total() - sum(each[kind] for kind in _STEADY_TRAFFIC) for each in both)


def _uplink_utilization(traffic: Traffic, now: float) -> float:
    """Returns the uplink's utilization, from our throughput or from the delay of messages."""
    uplink = traffic.uplink
    # `carried` is the uplink's capacity, as far as it is known.
    used = uplink.sent_per_s(now) / uplink.carried if uplink.carried else 0.0
    return min(1.0, max(used, uplink.delay_s(now) / DELAY_S))
