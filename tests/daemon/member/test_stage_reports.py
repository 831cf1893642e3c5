"""What a member tells the owner of its stage, and when."""

import asyncio
import errno
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import (
    NoConsentError,
    ShortageError,
    StoreError,
    UnsupportedRunError,
    UserError,
)
from p2pdiloco_daemon.member.stage_reports import StageSender, obstacle_of, report_of
from p2pdiloco_daemon.network.client import Refused
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.stages import (
    DownloadProgress,
    MemberObstacle,
    MemberStage,
    StageReport,
)
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

FETCHING = StageReport(stage=MemberStage.FETCHING_BASE)
STUCK = StageReport(stage=MemberStage.FETCHING_BASE, obstacle=MemberObstacle.NO_DONOR)


def sent_at(
    report_at: Callable[[int], StageReport],
    is_connected_at: Callable[[int], bool] = lambda _: True,
    error: OSError | None = None,
) -> list[int]:
    """Returns the times of the reports in the first 99 seconds."""
    times = []

    def now() -> int:
        return round(asyncio.get_running_loop().time())

    async def hand(*_: object) -> None:
        times.append(now())
        if error:
            raise error

    async def run() -> None:
        sender = StageSender(SimpleNamespace(hand=hand), "owner", lambda: is_connected_at(now()))
        with suppress(TimeoutError):
            await asyncio.wait_for(sender.run(lambda: report_at(now())), 99)

    run_virtual(run())
    return times


def test_an_obstacle_is_reported_only_once_it_has_lasted() -> None:
    assert sent_at(lambda now: STUCK if now in (4, 6) or now >= 20 else FETCHING) == [0, 26, 86]


def test_an_absent_owner_is_not_called_and_is_told_on_its_return() -> None:
    assert sent_at(lambda _: FETCHING, lambda now: not 10 < now < 50) == [0, 50]


def test_an_obstacle_that_ends_with_the_owners_return_is_not_reported() -> None:
    assert sent_at(lambda now: STUCK if now < 54 else FETCHING, lambda now: now >= 50) == [50]


def test_a_member_that_waits_for_the_start_needs_no_other_member() -> None:
    assert report_of([Cause.AWAITING_START, Cause.ISOLATED], ProvisionReport()).obstacle is None
    assert report_of([Cause.ISOLATED], ProvisionReport()).obstacle is MemberObstacle.ISOLATED


def test_an_owner_who_refuses_reports_is_not_asked_more_often() -> None:
    assert sent_at(lambda _: FETCHING, error=Refused("owner", 404, "")) == [0, 60]


def test_a_download_is_reported_every_ten_seconds() -> None:
    def report_at(now: int) -> StageReport:
        download = DownloadProgress(done_bytes=now, total_bytes=100, bytes_per_s=1)
        return StageReport(stage=MemberStage.FETCHING_BASE, download=download)

    assert sent_at(report_at) == list(range(0, 99, 10))


def test_every_state_after_the_start_has_a_stage_of_its_own() -> None:
    stages = {each: report_of([each], ProvisionReport()).stage for each in Cause if each.state}
    starting = {each for each in stages if stages[each] is MemberStage.STARTING}
    assert starting == {
        Cause.STARTING,
        Cause.RUN_NOT_FOUND,
        Cause.AWAITING_RUN,
        Cause.OWNER_STOPPED,
        Cause.NEEDS_CONSENT,
    }


def test_a_report_has_none_of_the_members_text() -> None:
    provision = ProvisionReport()
    provision.set_problem("cannot write /home/ben/diary", StoreError("/home/ben/diary"))
    report = report_of([Cause.FILE_UNAVAILABLE, Cause.FETCHING_BASE], provision)
    sent = report.model_dump_json(exclude_none=True)
    assert sent == '{"stage":"fetching_base","obstacle":"disk_error"}'


@pytest.mark.parametrize(
    ("error", "cause", "obstacle"),
    [
        (ShortageError("", "free_memory"), None, MemberObstacle.MEMORY),
        (ShortageError("", "disk"), None, MemberObstacle.DISK_FULL),
        (UserError(), UnsupportedRunError(), MemberObstacle.UNSUPPORTED),
        (OSError(errno.ENOSPC, ""), None, MemberObstacle.DISK_FULL),
        (UserError(), OSError(errno.EDQUOT, ""), MemberObstacle.DISK_FULL),
        (StoreError(), OSError(errno.EROFS, ""), MemberObstacle.DISK_ERROR),
        (UserError(), StoreError(), MemberObstacle.DISK_ERROR),
        (NoConsentError(), None, MemberObstacle.NO_CONSENT),
        (KeyError(), None, MemberObstacle.ERROR),
    ],
)
def test_a_node_that_fails_says_what_kind_of_error_it_had(
    error: Exception, cause: Exception | None, obstacle: MemberObstacle
) -> None:
    error.__cause__ = cause
    assert obstacle_of(ExceptionGroup("", [ExceptionGroup("", [error])])) is obstacle
