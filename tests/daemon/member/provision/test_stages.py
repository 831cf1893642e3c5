"""What a node says while it gets its files."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web

from p2pdiloco_bootstrap.libp2p.transport.serving import serving_on_tcp
from p2pdiloco_daemon.member.provision import hub_files
from p2pdiloco_daemon.status.diagnosis import diagnose
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause
from tests.daemon.member.provision.test_provision import CONTENT, DIGESTS, WEIGHTS, Swarm, use_hub
from tests.daemon.member.provision.test_provision import swarm as swarm

pytestmark = [pytest.mark.loopback, pytest.mark.timeout(180)]

FULL = Path("/dev/full")


@pytest.mark.slow
@pytest.mark.skipif(not FULL.exists(), reason="needs /dev/full")
def test_a_full_disk_under_a_download_is_not_blamed_on_the_hub(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub_files, "HUB_ANSWER_S", 100.0)
    swarm.offer("first", CONTENT.keys() - {WEIGHTS})
    partial, told = swarm.files.root / "partial" / DIGESTS[WEIGHTS], []
    partial.parent.mkdir(parents=True)
    partial.symlink_to(FULL)

    def make_room() -> None:
        report = swarm.report
        facts = Facts(
            stage=report.stage, file_problem=report.files.problem, file_lacks_room=report.lacks_room
        )
        told.extend(diagnose(facts).findings)
        partial.unlink()

    async def weights(_request: web.Request) -> web.Response:
        return web.Response(body=CONTENT[WEIGHTS])

    async def scenario() -> None:
        hub = web.Application()
        hub.router.add_get("/some/model/resolve/main/model.safetensors", weights)
        async with serving_on_tcp(hub) as url:
            use_hub(url, swarm, monkeypatch)
            await swarm.join_despite("Cannot", make_room)

    asyncio.run(scenario())
    assert [finding.cause for finding in told] == [Cause.DISK_FULL, Cause.FETCHING_BASE]
    assert "it takes 50.5 kB" in told[0].detail
    assert swarm.report.files.base_source.startswith("from the hub") and not swarm.report.stage
