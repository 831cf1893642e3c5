"""A download from the hub waits for the upload cap, and is counted."""

import asyncio
import random
from pathlib import Path

import pytest
from aiohttp import web

from p2pdiloco.spec import HubSource, RunFile
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_bootstrap.libp2p.transport.serving import serving_on_tcp
from p2pdiloco_daemon.member.provision import hub_files
from p2pdiloco_daemon.member.provision.child_calls import PROGRESS_EVERY_BYTES

pytestmark = [pytest.mark.loopback, pytest.mark.timeout(300)]

CONTENT = random.Random(0).randbytes(7 * PROGRESS_EVERY_BYTES + 12345)
PIECE_BYTES_MAX = 1 << 17


class Witness(Throttle):
    """Notes how far the file is ahead of what was paid for, after each wait."""

    def __init__(self, target: Path) -> None:
        super().__init__()
        self.paid_bytes = 0
        self.ahead_bytes: list[int] = []
        self._target = target

    async def download(self, num_bytes: int) -> None:
        await super().download(num_bytes)
        self.paid_bytes += num_bytes
        self.ahead_bytes.append(self._target.stat().st_size - self.paid_bytes)


def test_a_download_never_runs_ahead_of_the_cap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub_files, "HUB_ANSWER_S", 100.0)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub-home"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    target = tmp_path / "partial"
    throttle = Witness(target)
    file = RunFile(name="base/model.safetensors", num_bytes=len(CONTENT), sha256="0" * 64)

    async def answer(request: web.Request) -> web.Response:
        return web.Response(body=CONTENT)

    async def main() -> None:
        hub = web.Application()
        hub.router.add_get("/some/model/resolve/main/model.safetensors", answer)
        async with serving_on_tcp(hub) as url:
            monkeypatch.setenv("HF_ENDPOINT", url)
            throttle.set_cap(2e6 / 8)
            source = HubSource(repository="some/model", revision="main")
            await hub_files.download(source, file, target, throttle, lambda *_: None)

    asyncio.run(main())
    assert target.read_bytes() == CONTENT
    assert len(throttle.ahead_bytes) > 5 and max(throttle.ahead_bytes) <= PIECE_BYTES_MAX
    assert throttle.received_bytes == pytest.approx(len(CONTENT), rel=0.1)
