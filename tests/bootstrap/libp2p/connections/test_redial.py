"""Who is redialed, how often, and what becomes of it."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap.libp2p.connections.dialer import (
    REDIAL_FORGET_S,
    REDIAL_HEALTHY_S,
    REDIALED_PEERS_MAX,
    Redialer,
)


class Found(dict[str, list[float]]):
    """When each peer was looked for; `gone` peers are not found."""

    def __init__(self, *gone: str) -> None:
        self.gone = set(gone)
        self.redialer = Redialer(self.find)

    async def find(self, peer: str) -> None:
        self.setdefault(peer, []).append(asyncio.get_running_loop().time())
        if peer in self.gone:
            raise ConnectionError("no route")


def run_script(found: Found, script: Callable[[Found], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        searching = asyncio.create_task(found.redialer.run())
        await script(found)
        searching.cancel()
        await asyncio.wait((searching,))
        assert searching.cancelled()

    run_virtual(main())


async def _ask_each_second(found: Found, seconds: int) -> None:
    for _ in range(seconds):
        found.redialer.schedule("ann")
        await asyncio.sleep(1)


def test_a_peer_that_is_gone_is_redialed_less_and_less_often() -> None:
    async def script(found: Found) -> None:
        await _ask_each_second(found, 200)

    found = Found("ann")
    run_script(found, script)
    pauses = [b - a for a, b in zip(found["ann"], found["ann"][1:], strict=False)]
    assert [round(pause) for pause in pauses] == [2, 4, 8, 16, 32, 60, 60]


def test_a_peer_that_was_found_is_redialed_at_once_when_it_is_lost_again() -> None:
    async def script(found: Found) -> None:
        await _ask_each_second(found, 100)
        found.gone.clear()
        await _ask_each_second(found, 100)
        await asyncio.sleep(REDIAL_HEALTHY_S + 1)
        found["ann"].clear()
        found.redialer.schedule("ann")
        await asyncio.sleep(1)

    found = Found("ann")
    run_script(found, script)
    assert len(found["ann"]) == 1


def test_a_peer_that_is_found_and_answers_nothing_is_redialed_less_and_less_often() -> None:
    async def script(found: Found) -> None:
        await _ask_each_second(found, 100)

    found = Found()
    run_script(found, script)
    assert len(found["ann"]) < 8


def test_a_peer_that_nobody_asked_for_is_forgotten() -> None:
    async def script(found: Found) -> None:
        await _ask_each_second(found, 100)
        await asyncio.sleep(REDIAL_FORGET_S)
        found["ann"].clear()
        await _ask_each_second(found, 4)

    found = Found("ann")
    run_script(found, script)
    assert len(found["ann"]) == 2


def test_no_more_peers_are_redialed_than_are_remembered() -> None:
    async def script(found: Found) -> None:
        for number in range(2 * REDIALED_PEERS_MAX):
            found.redialer.schedule(f"peer {number}")
        await asyncio.sleep(1)

    found = Found(*(f"peer {number}" for number in range(2 * REDIALED_PEERS_MAX)))
    run_script(found, script)
    assert len(found) == REDIALED_PEERS_MAX


def test_a_slow_redial_is_not_joined_by_more_for_the_same_peer() -> None:
    class Slow(Found):
        async def find(self, peer: str) -> None:
            await super().find(peer)
            await asyncio.sleep(30)

    found = Slow()
    run_script(found, lambda found: _ask_each_second(found, 25))
    assert len(found["ann"]) == 1
