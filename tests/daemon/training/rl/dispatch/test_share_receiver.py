"""How a share arrives over a real loopback socket, and what is refused."""

import asyncio
import threading
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace

import aiohttp
import msgpack
import pytest
from rollout_swarm import GROUP_SIZE, NUM_TRAJECTORIES, episode_of, rollout_config
from yarl import URL

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.episodes import pack
from p2pdiloco_bootstrap.libp2p.transport.serving import (
    PLAIN_TCP,
    Traffic,
    new_application,
    serving_on_tcp,
)
from p2pdiloco_daemon.network.client import Busy, Exchange, Refused
from p2pdiloco_daemon.training.rl.dispatch import share_receiver
from p2pdiloco_daemon.training.rl.dispatch.intake import Intake
from p2pdiloco_daemon.training.rl.dispatch.share_receiver import (
    ShareReceiver,
    pack_share,
    share_path,
    unpack_groups,
    unpack_share,
)

ME, GIVER = PeerId("me"), PeerId(PLAIN_TCP)
STEP = 2


class Member:
    def __init__(self) -> None:
        self.me = ME
        self.version = STEP
        self.head: str | None = "ours"
        self.dispatcher: PeerId | None = GIVER
        self.blamed: list[tuple[PeerId, str]] = []
        self.learnt: list[tuple[int, int]] = []
        """(step, episodes) of each share."""
        self.is_checking, self.may_check = threading.Event(), threading.Event()
        self.may_check.set()
        intake = Intake(self._rules, lambda _episode: None)
        self.receiver = ShareReceiver(self, GROUP_SIZE, intake, lambda: self)

    def _rules(self, step: int) -> RolloutConfig:
        self.is_checking.set()
        assert self.may_check.wait(300)
        return rollout_config(step)

    def may_dispatch(self, peer: PeerId) -> bool:
        return peer == self.dispatcher

    def blame(self, peer: PeerId, reason: str) -> None:
        self.blamed.append((peer, reason))

    def learn(self, step: int, episodes: Sequence[bytes], growth: int) -> bool:
        self.learnt.append((step, len(episodes)))
        return True


@asynccontextmanager
async def asking(member: Member) -> AsyncIterator[Exchange]:
    app = new_application(1 << 16)
    member.receiver.add_to(app.router)
    async with serving_on_tcp(app) as url, aiohttp.ClientSession() as session:
        yield Exchange(session, Traffic(), lambda peer, path: URL(url) / path.lstrip("/"))


def run(member: Member, script: Callable[[Exchange], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(300), asking(member) as exchange:
            await script(exchange)

    asyncio.run(main())


def hand(member: Member, body: bytes, step: int = STEP) -> None:
    run(member, lambda exchange: exchange.hand("peer", share_path(step), body))


def episodes(*trajectories: int) -> list[bytes]:
    return [pack(episode_of(STEP, trajectory)) for trajectory in trajectories]


def test_a_true_share_reaches_the_learner_once() -> None:
    member = Member()

    async def script(exchange: Exchange) -> None:
        for _ in range(2):
            await exchange.hand("peer", share_path(STEP), pack_share(episodes(0, 1, 5)))
        await exchange.hand("peer", share_path(STEP), pack_share(episodes(5, 6)))
        got = await exchange.get("peer", share_path(STEP), 1 << 16)
        assert unpack_groups(got) == [0, 1, 2]

    run(member, script)
    assert member.learnt == [(STEP, 3), (STEP, 1)]
    assert not member.blamed


def test_an_empty_share_is_one() -> None:
    member = Member()
    hand(member, pack_share([]))
    hand(member, pack_share([]))
    assert member.learnt == [(STEP, 0)]


def test_a_share_larger_than_one_piece_arrives_whole() -> None:
    member = Member()
    body = pack_share([*episodes(*range(NUM_TRAJECTORIES)), bytes(1 << 20)])
    with pytest.raises(Refused, match="malformed episode"):
        hand(member, body)


def test_nothing_was_taken_before_the_first_share() -> None:
    async def script(exchange: Exchange) -> None:
        with pytest.raises(Refused) as refused:
            await exchange.get("peer", share_path(STEP), 1 << 16)
        assert refused.value.status == 404

    run(Member(), script)


def test_who_does_not_dispatch_hands_out_nothing() -> None:
    member = Member()
    member.dispatcher = PeerId("another")
    with pytest.raises(Refused, match="dispatched by another as seen from here"):
        hand(member, pack_share(episodes(0)))
    assert not member.learnt
    assert not member.blamed


def test_a_share_of_a_version_to_come_may_come_again() -> None:
    with pytest.raises(Busy, match="this node is at 2 still"):
        hand(Member(), pack_share([]), step=STEP + 1)


def test_a_share_of_a_version_gone_by_is_refused() -> None:
    with pytest.raises(Refused, match="this node is at 2 already"):
        hand(Member(), pack_share([]), step=STEP - 1)


MALFORMED = {
    "unknown token": pack_share([pack(replace(episode_of(STEP, 0), tokens=(1 << 20,) * 96))]),
    "the same twice": pack_share(episodes(1, 1)),
    "another step": pack_share([pack(episode_of(STEP + 1, 0))]),
    "no trajectory of it": pack_share([pack(replace(episode_of(STEP, 0), trajectory=99))]),
    "rubbish": b"rubbish",
    "an episode of rubbish": pack_share([b"rubbish"]),
    "other words": msgpack.packb({"episodes": [], "more": 1}),
    "no growth": pack_share([], growth=0),
    "too many": pack_share([b""] * 5000),
}


@pytest.mark.parametrize("defect", MALFORMED)
def test_a_malformed_share_is_refused_and_its_giver_blamed(defect: str) -> None:
    member = Member()
    with pytest.raises(Refused) as refused:
        hand(member, MALFORMED[defect])
    assert refused.value.status == 409
    assert [peer for peer, _ in member.blamed] == [GIVER]
    assert not member.learnt


def test_a_share_that_is_too_large_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(share_receiver, "SHARE_BYTES_MAX", 1000)
    member = Member()
    with pytest.raises(Refused) as refused:
        hand(member, pack_share([bytes(5000)]))
    assert refused.value.status == 413
    assert not member.learnt


@pytest.mark.parametrize(
    "body",
    [
        b"\x81\xa8episodes\xdd\x00\x10\x00\x00" + b"\x90" * (1 << 20),
        b"\x81\xa8episodes\xdc\x01\x00" + (b"\xdc\x10\x00" + b"\x90" * 4096) * 256,
        b"\x81\xa8episodes\xdc\x01\x00" + (b"\xdc\x10\x00" + b"\x80" * 4096) * 256,
        b"\xdf\x00\x10\x00\x00" + b"\xa0\x90" * (1 << 20),
    ],
    ids=["many lists", "lists in lists", "maps in lists", "a large map"],
)
def test_a_share_takes_no_more_memory_than_it_has_bytes(body: bytes) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(PeerError):
            unpack_share(body)
        _, num_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert num_bytes < 1 << 20


def test_a_giver_has_one_share_here_at_a_time() -> None:
    member = Member()
    member.may_check.clear()

    async def script(exchange: Exchange) -> None:
        share = pack_share(episodes(0))
        first = asyncio.create_task(exchange.hand("peer", share_path(STEP), share))
        await asyncio.to_thread(member.is_checking.wait)
        with pytest.raises(Busy, match="another share of yours"):
            await exchange.hand("peer", share_path(STEP), pack_share(episodes(1)))
        member.may_check.set()
        await first

    run(member, script)
    assert member.learnt == [(STEP, 1)]


def test_what_was_taken_on_another_lineage_is_none_of_this_one() -> None:
    member = Member()
    hand(member, pack_share(episodes(0, 1)))
    member.head = "theirs"
    assert member.receiver.groups(STEP) is None
    member.receiver.learner_started()
    hand(member, pack_share(episodes(1)))
    assert member.learnt == [(STEP, 2), (STEP, 1)]
    assert member.receiver.groups(STEP) == {0}


def test_nobody_is_blamed_where_the_lineage_changes_while_a_share_is_looked_through() -> None:
    member = Member()
    member.may_check.clear()

    async def script(exchange: Exchange) -> None:
        share = pack_share(episodes(0))
        handing = asyncio.create_task(exchange.hand("peer", share_path(STEP), share))
        await asyncio.to_thread(member.is_checking.wait)
        member.head = "theirs"
        member.may_check.set()
        with pytest.raises(Busy, match="another lineage"):
            await handing

    run(member, script)
    assert not member.learnt
    assert not member.blamed


def test_a_body_that_never_ends_is_given_up_and_keeps_nobody_else(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    member = Member()

    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield b"x"
            await asyncio.sleep(0.01)

    async def script(exchange: Exchange) -> None:
        url = exchange._url("peer", share_path(STEP))
        with monkeypatch.context() as patch:
            patch.setattr(share_receiver, "BODY_S", 0.2)
            async with exchange._session.post(url, data=endless()) as response:
                assert response.status == 408
        await exchange.hand("peer", share_path(STEP), pack_share(episodes(0)))

    run(member, script)
    assert member.learnt == [(STEP, 1)]


def test_a_learner_that_is_started_again_gets_its_share_again() -> None:
    member = Member()
    hand(member, pack_share(episodes(0)))
    member.receiver.learner_started()
    assert member.learnt == [(STEP, 1), (STEP, 1)]
    member.version = STEP + 1
    member.receiver.learner_started()
    assert len(member.learnt) == 2
