"""A member who joins before the run is signed fetches its base, and trusts only the owner."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from yarl import URL

from p2pdiloco.errors import PeerError
from p2pdiloco.spec import RunFile
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, serving_on_tcp
from p2pdiloco_bootstrap.membership.draft_notice import DraftNotice
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.member import current_spec
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.owner.bootstrap_peer import before_signing
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.system.waiting import in_background
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

pytestmark = pytest.mark.loopback

OWNER = Identity.generate()
MEMBERSHIP = "1" * 32


class EarlyJoin:
    """The owner's lobby and a member's watch, each with a directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.lobby = before_signing.Lobby(OWNER, MEMBERSHIP, root / "owner")
        self.report = ProvisionReport()
        self.store = FileStore(RunFiles.in_directory(root / "anna").root, self.report)

    def base_of(self, *names: str, content: bytes) -> BaseFiles:
        """Writes files into the owner's base."""
        folder = RunFiles.in_directory(self.root / "owner").base
        folder.mkdir(parents=True, exist_ok=True)
        files = []
        for name in names:
            data = content + name.encode()
            (folder / name).write_bytes(data)
            digest = hashlib.sha256(data).hexdigest()
            files.append(RunFile(name=f"base/{name}", num_bytes=len(data), sha256=digest))
        return BaseFiles(files=tuple(files))

    def held(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.store.root.glob("*/*")}

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[current_spec.DraftWatch]:
        address = f"/ip4/127.0.0.1/tcp/1/p2p/{OWNER.peer_id}"
        node_dir = NodeDirectory(self.root / "anna", MEMBERSHIP, OWNER.public_key, (address,))
        gate: Any = SimpleNamespace(admits=lambda _: True, runs={OWNER.peer_id: None})
        app = self.lobby.application(Traffic())
        async with serving_on_tcp(app) as url, aiohttp.ClientSession() as session:
            exchange = Exchange(session, Traffic(), lambda _, path: URL(url + path))
            watch = current_spec.DraftWatch(node_dir, gate, exchange, self.store, self.report)
            async with in_background(watch.fetch_base(lambda _: True), "base"):
                yield watch


async def poll_until(watch: current_spec.DraftWatch, condition: Callable[[], object]) -> None:
    while not condition():
        assert await watch.poll()


def test_the_base_of_a_mended_draft_replaces_that_of_the_failed_one(tmp_path: Path) -> None:
    join = EarlyJoin(tmp_path)

    async def scenario() -> None:
        async with join.watching() as watch:
            first = join.base_of("config.json", "model.safetensors", content=b"first ")
            await join.lobby.name_base(first)
            await poll_until(watch, lambda: not join.store.missing(first.files))
            assert join.report.stage and join.report.stage[0] is Cause.AWAITING_RUN
            await join.lobby.tell_of_failure()
            await watch.poll()
            assert join.report.stage[0] is Cause.OWNER_STOPPED
            second = join.base_of("config.json", "part.safetensors", content=b"other ")
            await join.lobby.name_base(second)
            await poll_until(watch, lambda: not join.store.missing(second.files))

    asyncio.run(scenario())
    assert join.held() == {
        "config.json": b"other config.json",
        "part.safetensors": b"other part.safetensors",
    }


def test_a_base_that_would_fill_the_disk_is_not_fetched_ahead(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    join = EarlyJoin(tmp_path)
    huge = RunFile(name="base/model.safetensors", num_bytes=1 << 40, sha256="0" * 64)

    async def scenario() -> None:
        async with join.watching() as watch:
            await join.lobby.name_base(BaseFiles(files=(huge,)))
            await poll_until(watch, lambda: "too little room" in caplog.text)

    asyncio.run(scenario())
    assert join.held() == {}


def test_a_notice_counts_only_if_the_owner_has_signed_it_for_this_membership() -> None:
    notice = DraftNotice(has_failed=True)
    signed = notice.signed(OWNER, MEMBERSHIP)
    assert DraftNotice.verified(signed, OWNER.public_key, MEMBERSHIP) == notice
    code = RunFile(name="task/code.py", num_bytes=1, sha256="0" * 64)
    beyond_the_base = DraftNotice.model_construct(base=BaseFiles(files=(code,)))
    for refused in (
        notice.signed(Identity.generate(), MEMBERSHIP),
        notice.signed(OWNER, "2" * 32),
        signed.replace(b"true", b"false"),
        beyond_the_base.signed(OWNER, MEMBERSHIP),
        b"",
    ):
        with pytest.raises(PeerError):
            DraftNotice.verified(refused, OWNER.public_key, MEMBERSHIP)
