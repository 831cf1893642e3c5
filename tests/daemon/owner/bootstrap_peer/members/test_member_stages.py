"""What the owner is shown of the members' reports, and of refused newcomers."""

import asyncio
import json

import aiohttp
import pytest
from admission_builders import DAY_S, meet

from p2pdiloco_bootstrap.http.peer_api import MESSAGE_BYTES_MAX
from p2pdiloco_bootstrap.libp2p.transport.serving import new_application, serving_on_tcp
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_registry import MemberRegistry
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_reports import (
    STALE_S,
    WARNINGS_MAX,
    MemberStages,
)
from p2pdiloco_daemon.status.stages import (
    REPORT_BYTES_MAX,
    STAGE_PATH,
    DownloadProgress,
    Lead,
    MemberObstacle,
    MemberStage,
    StageReport,
)
from p2pdiloco_daemon.system.progress import CountMeter
from tests.bootstrap.membership.test_gate import Run

STUCK = StageReport(stage=MemberStage.FETCHING_BASE, obstacle=MemberObstacle.RELAYED_BASE)


class Owner:
    def __init__(self) -> None:
        self.now = 1000.0
        self.registry = MemberRegistry(None)
        self.stages = MemberStages(self.registry, lambda: self.now)

    def sees(self, *connected: str) -> tuple[str | None, bool]:
        self.stages.refresh(connected)
        entry = self.registry.entries["ben"]
        return entry.stage, entry.is_joining


def test_a_stage_is_shown_only_while_it_is_current() -> None:
    owner = Owner()
    owner.stages.take("ben", STUCK)
    assert owner.sees("ben") == ("fetching the base model", True)
    assert owner.sees() == ("silent", False)
    owner.now += STALE_S
    assert owner.sees("ben") == ("silent", False)


def test_a_download_has_a_time_left_and_a_load_its_count() -> None:
    owner = Owner()
    download = DownloadProgress(done_bytes=4 * 10**9, total_bytes=10**10, bytes_per_s=10**6)
    owner.stages.take("ben", StageReport(stage=MemberStage.FETCHING_BASE, download=download))
    owner.sees("ben")
    assert owner.registry.entries["ben"].download.endswith("at 1.0 MB/s, 1 h 40 min left")
    meter = CountMeter("Loading", "tensor", lambda: owner.now)
    meter.update(0, 300)
    owner.now += 60
    meter.update(100, 300)
    owner.stages.take("ben", StageReport(stage=MemberStage.LOADING).with_work([meter]))
    owner.sees("ben")
    assert owner.registry.entries["ben"].work == "100 of 300 tensors, 2 min left, 1 min 0 s so far"
    owner.sees()
    assert owner.registry.entries["ben"].work is None


@pytest.mark.parametrize("stage", MemberStage)
def test_of_evaluations_only_the_result_that_the_owner_awaits_is_reported(
    stage: MemberStage,
) -> None:
    report = StageReport(stage=stage).with_work([CountMeter("Evaluating", "example")])
    assert bool(report.work) == (stage is MemberStage.EVALUATING)


def test_the_reason_why_a_member_has_stopped_outlasts_its_connection() -> None:
    owner = Owner()
    owner.stages.take("ben", StageReport(stage=MemberStage.STOPPED, obstacle=MemberObstacle.MEMORY))
    owner.now += STALE_S
    assert owner.sees() == ("stopped", False)
    assert owner.registry.entries["ben"].obstacle == MemberObstacle.MEMORY.words


@pytest.mark.parametrize("stage", MemberStage)
def test_only_a_last_report_outlasts_the_owners_restart(stage: MemberStage) -> None:
    owner = Owner()
    owner.stages.take("ben", StageReport(stage=stage))
    owner.sees("ben")
    owner.registry = MemberRegistry(owner.registry.file(is_running=False))
    owner.stages = MemberStages(owner.registry)
    assert owner.sees() == (stage.words if stage.is_last else "silent", False)


def test_a_member_whose_heartbeats_arrive_is_never_called_silent() -> None:
    owner = Owner()
    owner.stages.take("ben", STUCK)
    owner.registry.update("ben", is_alive=True)
    owner.now += STALE_S
    assert owner.sees() == (None, False)


def test_a_member_without_reports_is_shown_as_connected() -> None:
    owner = Owner()
    owner.registry.update("ben", invite="a" * 64)
    assert owner.sees("ben") == ("connected", True)
    owner.registry.update("ben", is_alive=True)
    assert owner.sees("ben") == (None, False)


def test_members_cannot_flood_the_terminal(caplog: pytest.LogCaptureFixture) -> None:
    owner = Owner()
    for report in [STUCK, StageReport(stage=MemberStage.TRAINING)] * 5:
        owner.stages.take("ben", report)
        owner.sees("ben")
    assert len(caplog.records) == 1 and "--base FOLDER" in caplog.text
    peers = [str(n) for n in range(2 * WARNINGS_MAX)]
    for peer in peers:
        owner.stages.take(peer, STUCK)
    owner.sees(*peers)
    assert len(caplog.records) == WARNINGS_MAX


def test_a_refused_newcomer_is_named_but_is_no_member(caplog: pytest.LogCaptureFixture) -> None:
    run = Run()
    owner = Owner()
    late = run.newcomer()
    run.now += 2 * DAY_S
    meet(run.first, late)
    owner.registry.take_gate(run.first, {late.certificate.invite: "ben"})
    owner.stages.refresh(())
    [warning] = caplog.messages
    assert warning.startswith("ben (") and "an expired invite" in warning
    assert not any(entry.is_member for entry in owner.registry.entries.values())


def downloading(num_bytes: float) -> str:
    download = {"done_bytes": num_bytes, "total_bytes": 0, "bytes_per_s": 0}
    return json.dumps({"stage": "fetching_base", "download": download})


BODIES = {
    "valid": (downloading(1), 204),
    "later fields": ('{"stage": "training", "more": 1}', 204),
    "no JSON": ("\0", 400),
    "own words": ('{"stage": "training", "obstacle": "type this command"}', 400),
    "a list": ('{"stage": []}', 400),
    "own unit": (
        '{"stage":"loading","work":{"unit":"x","done":0,"total":0,"left_s":0,"elapsed_s":0}}',
        400,
    ),
    "negative": (downloading(-1), 400),
    "huge": (downloading(10**300), 400),
    "NaN": (downloading(float("nan")), 400),
    "long": (downloading(1) + " " * REPORT_BYTES_MAX, 413),
}


@pytest.mark.parametrize("kind", BODIES)
def test_only_a_well_formed_report_is_taken(kind: str) -> None:
    body, status = BODIES[kind]
    owner = Owner()

    async def post() -> int:
        app = new_application(MESSAGE_BYTES_MAX)
        owner.stages.add_route(app)
        async with (
            serving_on_tcp(app) as url,
            aiohttp.request("POST", url + STAGE_PATH, data=body) as answer,
        ):
            return answer.status

    assert asyncio.run(post()) == status
    owner.stages.refresh(())
    assert bool(owner.registry.entries) == (status == 204)


def test_the_owner_is_told_once_of_a_member_who_was_ahead(caplog: pytest.LogCaptureFixture) -> None:
    owner = Owner()
    report = StageReport(stage=MemberStage.TRAINING, lead=Lead(tokens=1200, num_merges=3))
    for _ in range(2):
        owner.stages.take("anna", report)
        owner.stages.refresh({"anna"})
    assert caplog.text.count("1,200 tokens ahead") == 1 and "--continue-from" in caplog.text
