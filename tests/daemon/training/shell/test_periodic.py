"""What a node does beside its events."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest
from full_disk import FullDisk
from protocol_builders import training
from tiny_run import A, B, open_storage

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_bootstrap.libp2p.discovery import Announcement
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_daemon.training.shell import periodic
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

BERT = Announcement(
    peer=B,
    addresses=("/ip4/127.0.0.1/tcp/4001",),
    roles=(periodic.LEARNER_ROLE,),
    announced_at=0.0,
    expires_at=3600.0,
)


class QuietHost:
    peer_id = A
    is_silent = False

    def forget_contacts(self) -> None: ...

    def consult(self, discovery: object) -> None: ...

    def remember(self, peer: str, addresses: Sequence[str]) -> None: ...


class OneMember:
    """A DHT with one record that never changes."""

    def __init__(self, host: Host, run_id: str) -> None: ...

    async def announce(self, roles: Sequence[str]) -> bool:
        return True

    async def members(self) -> tuple[Announcement, ...]:
        return (BERT,)

    async def look_up_relays(self) -> None: ...

    async def clock_offset(self) -> None: ...


class DeafShell:
    def __init__(self, *alive: PeerId) -> None:
        self.node = training(*alive).node

    def post(self, event: events.Event) -> None: ...


def test_addresses_that_a_full_disk_refused_are_kept_once_there_is_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FullDisk(monkeypatch)
    disk.is_full = True
    monkeypatch.setattr(periodic, "Discovery", OneMember)

    async def scenario() -> None:
        async with open_storage(tmp_path) as storage:
            host, shell = cast(Host, QuietHost()), cast(NodeShell, DeafShell())
            shell.storage = storage
            looking = periodic.discover(host, "run", shell, asyncio.Event())
            task = asyncio.create_task(looking)
            await asyncio.sleep(1)
            assert storage.disk.error and "No space left" in storage.disk.error
            disk.is_full = False
            await asyncio.sleep(periodic.DISCOVERY_S[1])
            assert storage.disk.error is None
            assert storage.load_peers() == {B: BERT.addresses}
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    run_virtual(scenario())


def test_a_timeout_of_the_dht_is_logged_once_with_its_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Silent(OneMember):
        async def announce(self, roles: Sequence[str]) -> bool:
            raise TimeoutError

    monkeypatch.setattr(periodic, "Discovery", Silent)

    async def scenario() -> None:
        async with open_storage(tmp_path) as storage:
            host, shell = cast(Host, QuietHost()), cast(NodeShell, DeafShell())
            shell.storage = storage
            looking = periodic.discover(host, "run", shell, asyncio.Event())
            task = asyncio.create_task(looking)
            await asyncio.sleep(100)
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    run_virtual(scenario())
    assert caplog.messages.count("discovery: no answer from the DHT in time") == 1


def looks_in_100_s(
    shell: DeafShell, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> list[events.Event]:
    looks = list[events.Event]()
    monkeypatch.setattr(periodic, "Discovery", OneMember)
    monkeypatch.setattr(shell, "post", looks.append)

    async def scenario() -> None:
        async with open_storage(folder) as storage:
            host, woken = cast(Host, QuietHost()), asyncio.Event()
            cast(NodeShell, shell).storage = storage
            with suppress(TimeoutError):
                async with asyncio.timeout(100):
                    await periodic.discover(host, "run", cast(NodeShell, shell), woken)

    run_virtual(scenario())
    return looks


@pytest.mark.parametrize(("alive", "expected"), [((B,), 2), ((), 7), ((B, PeerId("new")), 7)])
def test_the_dht_is_seldom_asked_while_it_agrees_with_the_heartbeats(
    alive: tuple[PeerId, ...], expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert len(looks_in_100_s(DeafShell(*alive), tmp_path, monkeypatch)) == expected


def test_a_relay_is_no_second_member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def members(_: OneMember) -> tuple[Announcement, ...]:
        return BERT, replace(BERT, peer="relay", roles=("relay",))

    monkeypatch.setattr(OneMember, "members", members)
    monkeypatch.setattr(periodic, "credential_in", lambda record: record.peer)
    shell = DeafShell()
    shell.node.state.config = replace(shell.node.state.config, is_robust=True)
    assert set(looks_in_100_s(shell, tmp_path, monkeypatch)) == {events.PeersFound((B,), (B,))}
