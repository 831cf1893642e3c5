"""The bootstrap peer and the owner's node find each other, and neither depends on the other."""

import asyncio
from pathlib import Path

import pytest
from polling import until

from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import sockets_of
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_daemon.storage.node_directory import SIBLING_SOCKET
from p2pdiloco_daemon.system.waiting import in_background
from p2pdiloco_daemon.training import sibling
from p2pdiloco_daemon.training.sibling import SiblingLink


@pytest.mark.parametrize("shares_cap", [False, True])
def test_they_know_each_other_whenever_both_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shares_cap: bool
) -> None:
    monkeypatch.setattr(sibling, "RETRY_S", 0.0)
    node = SiblingLink(tmp_path, "node", Throttle(), shares_cap)
    peer = SiblingLink(tmp_path, "peer", Throttle(), shares_cap)

    async def main() -> None:
        async with in_background(peer.keep_connected(), "peer"):
            for _ in range(2):
                async with node.listening():
                    await until(lambda: node.throttle.is_free("peer"))
                    await until(lambda: peer.throttle.is_free("node"))
                    await until(lambda: peer.throttle._is_shared == shares_cap)
                    assert not peer.throttle.is_free("friend")
                await until(lambda: peer.throttle.sibling is None)
                assert not peer.throttle._is_shared

    asyncio.run(main())


@pytest.mark.parametrize("last_words", [b"", b"0.", b"nonsense\n"])
def test_a_sibling_that_stops_leaves_the_whole_cap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, last_words: bytes
) -> None:
    monkeypatch.setattr(sibling, "SILENT_S", 0.01)
    throttle = Throttle()
    settings: list[bool] = []
    monkeypatch.setattr(throttle, "set_shared", settings.append)

    async def main() -> None:
        async with SiblingLink(tmp_path, "node", throttle, shares_cap=True).listening():
            [path] = sockets_of(tmp_path / SIBLING_SOCKET)
            for _ in range(2):
                _, writer = await asyncio.open_unix_connection(path)
                for words in (b"peer\n0.0\n", b"0.0\n"):  # It is suspended after each.
                    settings.clear()
                    writer.write(words)
                    await until(lambda: True in settings and not settings[-1])
                writer.write(last_words)
                writer.transport.abort()
                await until(lambda: throttle.sibling is None)

    asyncio.run(main())
