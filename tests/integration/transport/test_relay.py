"""`p2pdiloco relay` as a real process: it is claimed by one run, and serves its members only."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.harness.daemons import RelayProcess
from p2pdiloco.errors import UserError
from p2pdiloco.protocol.signed.orders import Revocation
from p2pdiloco_bootstrap.libp2p.discovery import RELAY_ROLE, Discovery
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.membership.addresses import relays_in
from p2pdiloco_bootstrap.membership.certificate import bootstrap_peer_certificate
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_bootstrap.membership.relay_ticket import RelayTicket, read_ticket
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.network.relay_claims import claim
from p2pdiloco_daemon.relay.directory import (
    RelaySettings,
    join_run,
    lock_relay_directory,
    relay_gate,
    relay_identity,
    remember_settings,
)
from p2pdiloco_daemon.storage.node_directory import joined_run
from p2pdiloco_daemon.storage.order_file import empty_log

pytestmark = [pytest.mark.loopback, pytest.mark.timeout(600)]

OWNER, RUN = Identity.from_secret(bytes(32)), "a" * 32
PATIENCE_S = 300.0


@pytest.fixture
def relay(tmp_path: Path) -> Iterator[RelayProcess]:
    process = RelayProcess(tmp_path / "relay")
    yield process
    process.end()


def invite_to(run: str, ticket: RelayTicket) -> str:
    return make_invite(OWNER, run, ticket.addresses, time.time() + 3600, Identity.generate())


@asynccontextmanager
async def member(key: Path, ticket: RelayTicket, run: str = RUN) -> AsyncIterator[Host]:
    """Yields a host of the run that knows the relay and nobody else."""
    identity = Identity.load_or_create(key)
    certificate = bootstrap_peer_certificate(OWNER, run, identity.peer_id)
    gate = Gate(identity, OWNER.public_key, certificate, empty_log(run, OWNER.public_key))
    options = HostOptions(
        identity_path=key, listen=("127.0.0.1", 0), relays=ticket.addresses, gate=gate
    )
    async with open_host(options) as host:
        yield host


async def until_slot(host: Host, ticket: RelayTicket) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while relays_in(await host.addresses()) != (ticket.peer,):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.essential
def test_a_claimed_relay_serves_that_run_alone_and_never_loads_torch(
    relay: RelayProcess, tmp_path: Path
) -> None:
    ticket = read_ticket(relay.ticket)

    async def scenario() -> None:
        async with member(tmp_path / "owner.key", ticket) as owner:
            with pytest.raises(UserError, match="not this relay's"):
                await claim(owner, replace(ticket, secret=bytes(16)), invite_to(RUN, ticket))
            with pytest.raises(UserError, match="an invite starts with"):
                await claim(owner, ticket, "hello")
            await claim(owner, ticket, invite_to(RUN, ticket))
            await until_slot(owner, ticket)
            await claim(owner, ticket, invite_to(RUN, ticket))
        async with member(tmp_path / "other.key", ticket, "b" * 32) as other:
            with pytest.raises(UserError, match="serves another run"):
                await claim(other, ticket, invite_to("b" * 32, ticket))
            with pytest.raises(ConnectionError, match="another run"):
                await other.open_stream(ticket.peer)

    asyncio.run(scenario())
    assert not any("torch" in each.path for each in relay.daemon().memory_maps())
    relay.leave()
    assert relay.process.returncode == 0 and relay.left_nothing()
    assert "Traceback" not in relay.words()


@pytest.mark.exhaustive
def test_a_relay_comes_back_after_kill_9_and_ends_when_it_is_revoked(
    relay: RelayProcess, tmp_path: Path
) -> None:
    ticket, started = read_ticket(relay.ticket), [relay]

    async def scenario() -> None:
        async with member(tmp_path / "owner.key", ticket) as owner:
            await claim(owner, ticket, invite_to(RUN, ticket))
            await until_slot(owner, ticket)
            relay.end()
            started.append(again := RelayProcess(relay.directory))
            await asyncio.to_thread(again.line_starting, "relaying for the run")
            discovery = Discovery(owner, RUN)
            async with asyncio.timeout(PATIENCE_S):
                while (RELAY_ROLE,) not in [m.roles for m in await discovery.members()]:  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
            await discovery.announce()
            assert owner.gate
            owner.gate._orders.issue(Revocation(members=(ticket.peer,)), time.time(), OWNER.sign)
            await asyncio.to_thread(again.process.wait, PATIENCE_S)
            assert "the owner has revoked" in again.words()

    try:
        asyncio.run(scenario())
    finally:
        started[-1].end()


@pytest.mark.parametrize(
    ("name", "words"),
    [("relay.json", "which p2pdiloco would overwrite"), ("join.json", "belongs to a node")],
)
def test_a_relay_takes_nobody_elses_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, words: str
) -> None:
    content = '{"run_id": "a", "owner": "b", "bootstraps": []}'
    (tmp_path / name).write_text(content)
    assert main(["relay", "--dir", str(tmp_path), "--listen", "127.0.0.1", "--port", "0"]) == 2
    assert words in capsys.readouterr().err
    assert (tmp_path / name).read_text() == content


@pytest.mark.parametrize(
    "words", ["join --dir", "status --dir", "pause --dir", "export out --from"]
)
def test_no_command_takes_a_relay_for_a_node(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, words: str
) -> None:
    monkeypatch.chdir(tmp_path)
    with lock_relay_directory(directory := tmp_path / "relay"):
        remember_settings(directory, RelaySettings())
        address = f"/ip4/127.0.0.1/tcp/1/p2p/{OWNER.peer_id}"
        join_run(
            directory, make_invite(OWNER, RUN, [address], time.time() + 3600, Identity.generate())
        )
    assert main([*words.split(), str(directory)]) == 2
    assert "belongs to a relay" in capsys.readouterr().err


def test_claims_that_overlap_all_succeed(relay: RelayProcess, tmp_path: Path) -> None:
    ticket = read_ticket(relay.ticket)
    directory = tmp_path / "overlapping"
    directory.mkdir()
    relay_identity(directory)
    invites = [invite_to(RUN, ticket) for _ in range(32)]
    with ThreadPoolExecutor(8) as threads:
        for joining in [threads.submit(join_run, directory, invite) for invite in invites]:
            joining.result()
    run = joined_run(directory)
    assert run and run.membership_id == RUN


def test_of_claims_for_different_runs_that_overlap_one_succeeds(
    relay: RelayProcess, tmp_path: Path
) -> None:
    ticket = read_ticket(relay.ticket)
    directory = tmp_path / "contested"
    directory.mkdir()
    relay_identity(directory)
    invites = {run: invite_to(run, ticket) for run in (digit * 32 for digit in "01234567")}
    with ThreadPoolExecutor(8) as threads:
        claims = {run: threads.submit(join_run, directory, invites[run]) for run in invites}
    (winner,) = [run for run, claim in claims.items() if claim.exception() is None]
    for run in claims.keys() - {winner}:
        with pytest.raises(UserError, match="serves another run"):
            claims[run].result()
    served = joined_run(directory)
    assert served and served.membership_id == winner
    assert relay_gate(served)
