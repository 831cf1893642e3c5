"""Whole nodes on a virtual clock: a merge enters the owner's machine once."""

from collections import Counter
from pathlib import Path

import pytest
from machines import start
from tiny_run import Swarm, play_swarm

from benchmarks.harness.virtual_network import VirtualExchange
from p2pdiloco_bootstrap.libp2p.transport.growing_body import GrowingBody
from p2pdiloco_daemon.network.client import Chunk


@pytest.mark.exhaustive
def test_a_merge_crosses_the_link_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine: set[str] = set()
    crossings: Counter[str] = Counter()
    real_stream, real_fetch = VirtualExchange.stream, VirtualExchange.fetch_chunk

    def note(receiver: str, sender: str, path: str) -> None:
        if receiver in machine and sender not in machine and "/merge/" in path:
            crossings[path.split("/")[5]] += 1

    async def stream(
        self: VirtualExchange, peer: str, path: str, body: GrowingBody, *rest: float
    ) -> None:
        await real_stream(self, peer, path, body, *rest)
        note(self.me, peer, path)

    async def fetch_chunk(self: VirtualExchange, donor: str, chunk: Chunk) -> None:
        await real_fetch(self, donor, chunk)
        note(self.me, donor, chunk.path)

    async def scenario(swarm: Swarm) -> None:
        start(swarm, "first", "own", "anna", "bob")
        await swarm.train(5)
        for name, sibling in (("first", "own"), ("own", "first")):
            swarm.nodes[name].shell.exchange.throttle.sibling = swarm.peer(sibling)
            machine.add(swarm.peer(name))
        await swarm.train(40)
        assert len(crossings) > 10 and set(crossings.values()) == {1}

    monkeypatch.setattr(VirtualExchange, "stream", stream)
    monkeypatch.setattr(VirtualExchange, "fetch_chunk", fetch_chunk)
    play_swarm(tmp_path, scenario)
