"""Tells the bootstrap peer this node's stage, from its first connection until it stops.

Heartbeats cannot do that, because they begin only once the node has its files. A report is sent
only over a connection that exists, so an absent owner costs no dials.

A report has a *stage*, such as fetching or training, and may name an *obstacle*, such as a full
disk. Both are derived from the causes of the status's findings, or from the error that ends a node.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from math import inf

from p2pdiloco.errors import (
    NoConsentError,
    ShortageError,
    StoreError,
    TooLittleMemoryError,
    UnsupportedRunError,
)
from p2pdiloco.learn.member_result import MemberResult
from p2pdiloco_daemon.member.context import NodeContext
from p2pdiloco_daemon.member.current_spec import bootstrap_peers
from p2pdiloco_daemon.member.following.offers import TrafficError
from p2pdiloco_daemon.member.provision.own_data import OwnDataError
from p2pdiloco_daemon.member.provision.peers import TooLargeForRelay
from p2pdiloco_daemon.network.client import Exchange, Refused
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.stages import (
    REPEAT_S,
    STAGE_PATH,
    DownloadProgress,
    Lead,
    MemberObstacle,
    MemberStage,
    StageReport,
)
from p2pdiloco_daemon.system.disk import is_disk_full
from p2pdiloco_daemon.system.progress import Meter
from p2pdiloco_daemon.system.waiting import in_background
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

POLL_S = 2.0
OBSTACLE_POLLS = 4
"""An obstacle is reported once it has lasted for this many polls, since many pass by themselves."""
PROGRESS_S = 10.0
"""The time between two reports that differ only in their progress."""
TIMEOUT_S = 20.0
"""The time limit of a report, whose answer may queue behind a download."""
LAST_TIMEOUT_S = 2.0
"""The time limit of the last report, for which a user who has pressed Ctrl-C waits."""

_STAGES = {
    Cause.FETCHING_FILES: MemberStage.FETCHING_FILES,
    Cause.PREPARING_DATA: MemberStage.PREPARING_DATA,
    Cause.FETCHING_BASE: MemberStage.FETCHING_BASE,
    Cause.FETCHING_MODEL: MemberStage.FETCHING_MODEL,
    Cause.GOING_BACK: MemberStage.FETCHING_MODEL,
    Cause.NO_DONOR: MemberStage.FETCHING_MODEL,
    Cause.LEARNER_STARTING: MemberStage.LOADING,
    Cause.NO_SCRIPT: MemberStage.NO_SCRIPT,
    Cause.AWAITING_START: MemberStage.READY,
    Cause.AWAITING_MEMBER: MemberStage.READY,
    Cause.TRAINING: MemberStage.TRAINING,
    Cause.ALONE: MemberStage.TRAINING,
    Cause.ISOLATED: MemberStage.TRAINING,
    Cause.LEARNER_DEAD: MemberStage.IDLE,
    Cause.LEARNER_STUCK: MemberStage.IDLE,
    Cause.SCRIPT_RESTS: MemberStage.IDLE,
    Cause.SLOW_UPLINK: MemberStage.IDLE,
    Cause.CUT_OFF: MemberStage.IDLE,
    Cause.FOLLOWING: MemberStage.IDLE,
    Cause.SETTLING: MemberStage.IDLE,
    Cause.SETTLED: MemberStage.IDLE,
    Cause.FINISHING: MemberStage.FINISHING,
    Cause.FINISHED: MemberStage.FINISHED,
    Cause.PAUSED: MemberStage.PAUSED,
    Cause.LEAVING: MemberStage.STOPPED,
}
"""A node with none of these causes is starting."""

_OBSTACLES = {
    Cause.DISK_FULL: MemberObstacle.DISK_FULL,
    Cause.DISK_ERROR: MemberObstacle.DISK_ERROR,
    Cause.LEARNER_DEAD: MemberObstacle.LEARNER_DEAD,
    Cause.LEARNER_STUCK: MemberObstacle.LEARNER_STUCK,
    Cause.ROLLOUTS_DEAD: MemberObstacle.ROLLOUTS_DEAD,
    Cause.FILE_UNAVAILABLE: MemberObstacle.NO_DONOR,
    Cause.NO_DONOR: MemberObstacle.NO_DONOR,
    Cause.NEEDS_CONSENT: MemberObstacle.NO_CONSENT,
    Cause.CUT_OFF: MemberObstacle.ISOLATED,
    Cause.ISOLATED: MemberObstacle.ISOLATED,
    Cause.SLOW_UPLINK: MemberObstacle.SLOW_UPLINK,
    Cause.GPU_UNUSED: MemberObstacle.GPU_UNUSED,
}

logger = logging.getLogger(__name__)


class StageSender:
    """Posts reports to `peer` while it `is_connected`."""

    def __init__(self, exchange: Exchange, peer: str, is_connected: Callable[[], bool]) -> None:
        self.lead: Lead | None = None
        """How far the node's model of the previous run is ahead of the owner's, if it is."""
        self._exchange = exchange
        self._peer = peer
        self._is_connected = is_connected

    async def run(self, read: Callable[[], StageReport]) -> None:
        """Sends each change of the report, and repeats it now and then, until cancelled."""
        now = asyncio.get_running_loop().time
        obstacles: deque[MemberObstacle | None] = deque([None], maxlen=OBSTACLE_POLLS)
        sent: StageReport | None = None
        sent_at = -inf
        while True:
            report = read()
            # The peer's absence may be the obstacle, so only the time since its return counts.
            obstacles.append(report.obstacle if self._is_connected() else None)
            has_lasted = None not in obstacles
            if not has_lasted:
                report = report.model_copy(update={"obstacle": None})
            if not self._is_connected():
                sent = None  # The peer may have restarted.
            elif now() >= sent_at + _pause_s(sent, report):
                sent = report if await self.send(report, TIMEOUT_S) else None
                sent_at = now()
            await asyncio.sleep(POLL_S)

    async def send(self, report: StageReport, timeout_s: float) -> bool:
        """Posts a report, and returns whether the peer has answered."""
        if not self._is_connected():
            return False
        report = report.model_copy(update={"lead": self.lead})
        body = report.model_dump_json(exclude_none=True).encode()
        try:
            async with asyncio.timeout(timeout_s):
                await self._exchange.hand(self._peer, STAGE_PATH, body)
        except OSError as error:
            logger.debug("cannot tell the bootstrap peer this node's stage: %r", error)
            return isinstance(error, Refused)  # A refused report is not retried at once.
        return True


@asynccontextmanager
async def reporting_stages(context: NodeContext) -> AsyncIterator[StageSender]:
    """Reports the node's stage during the block, and then why the block has ended."""
    status = context.status

    def read() -> StageReport:
        report = report_of(status.causes(), status.provision)
        if report.stage is MemberStage.FINISHED:
            report = status.final_report().model_copy(update={"obstacle": report.obstacle})
        elif report.stage is MemberStage.FINISHING:  # A full disk must not hold the result back.
            report = report.model_copy(update={"result": status.final_report().result})
        return report.with_work(status.lasting_work())

    sender = _sender_of(context)
    try:
        async with in_background(sender.run(read), "stage reports"):
            yield sender
    except ExceptionGroup as errors:
        report = StageReport(stage=MemberStage.STOPPED, obstacle=obstacle_of(errors))
        await sender.send(report, LAST_TIMEOUT_S)
        raise
    await sender.send(_last_report(context), LAST_TIMEOUT_S)


@asynccontextmanager
async def reporting_result(context: NodeContext, result: MemberResult) -> AsyncIterator[None]:
    """Reports a finished node's result, during the block and at its end."""
    report = StageReport(stage=MemberStage.FINISHED, result=result)
    sender = _sender_of(context)
    async with in_background(sender.run(lambda: report), "stage reports"):
        yield
    await sender.send(report, LAST_TIMEOUT_S)


def report_of(causes: Sequence[Cause], provision: ProvisionReport) -> StageReport:
    """Returns the report of a running node, given the causes of its findings."""
    stage = next(filter(None, map(_STAGES.get, causes)), MemberStage.STARTING)
    obstacle = next(filter(None, map(_OBSTACLES.get, causes)), None)
    if obstacle is MemberObstacle.ISOLATED and stage.precedes_training:
        obstacle = None
    elif obstacle is MemberObstacle.NO_DONOR:
        if provision.error_type is TooLargeForRelay:
            obstacle = MemberObstacle.RELAYED_BASE
        elif provision.error_type is StoreError:
            obstacle = MemberObstacle.DISK_ERROR
    return StageReport(stage=stage, obstacle=obstacle, download=_progress_of(provision.download))


def obstacle_of(error: Exception) -> MemberObstacle:
    """Returns the kind of error that has ended the node."""
    match error:
        case ExceptionGroup():
            return obstacle_of(error.exceptions[0])
        case ShortageError(obstacle="free_memory") | TooLittleMemoryError():
            return MemberObstacle.MEMORY
        case ShortageError(obstacle="disk"):
            return MemberObstacle.DISK_FULL
        case _ if is_disk_full(error):
            return MemberObstacle.DISK_FULL
        case StoreError() | Exception(__cause__=StoreError()):
            return MemberObstacle.DISK_ERROR
        case TrafficError():
            return MemberObstacle.TRAFFIC_LIMIT
        case NoConsentError():
            return MemberObstacle.NO_CONSENT
        case OwnDataError():
            return MemberObstacle.OWN_DATA
        case Exception(__cause__=UnsupportedRunError()):
            return MemberObstacle.UNSUPPORTED
        case _:
            return MemberObstacle.ERROR


def _sender_of(context: NodeContext) -> StageSender:
    peer = bootstrap_peers(context.node_dir)[0]
    return StageSender(context.exchange, peer, partial(context.network.is_connected_to, peer))


def _last_report(context: NodeContext) -> StageReport:
    """Returns the report of a node that stops without an error."""
    if Cause.FINISHED in context.status.causes():
        return StageReport(stage=MemberStage.FINISHED, result=context.status.final_report().result)
    if not context.control.comes_back:
        return StageReport(stage=MemberStage.STOPPED)
    pause = context.control.status.pause
    obstacle = MemberObstacle.MEMORY_LIMIT if pause and pause.cause == "memory" else None
    return StageReport(stage=MemberStage.PAUSED, obstacle=obstacle)


def _progress_of(meter: Meter | None) -> DownloadProgress | None:
    if meter is None or meter.total is None or meter.per_s is None:
        return None
    return DownloadProgress(
        done_bytes=meter.done,
        total_bytes=meter.total,
        bytes_per_s=round(meter.per_s),
    )


def _pause_s(sent: StageReport | None, report: StageReport) -> float:
    """Returns how long after the report that was `sent` this one is due."""
    if sent is None or (sent.stage, sent.obstacle) != (report.stage, report.obstacle):
        return 0.0
    if (sent.work is None) != (report.work is None):
        return 0.0
    return REPEAT_S if sent == report else PROGRESS_S
