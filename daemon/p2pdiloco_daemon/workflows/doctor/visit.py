"""Visits a peer of the run to test the connection, without entering the DHT or sending heartbeats.

The doctor comes as a visitor (see `membership.gate.Visits`), so it joins nothing.

A visit has two stages. First, a libp2p handshake is tried at each address that accepts TCP, and
peers that cannot be dialed directly are tried through the tunnel. Then one peer that has answered
is asked for the run's spec, is sent timed uploads, and is asked to dial us back, or else to relay
for us.

The doctor starts its own processes of p2pd, and needs no running node.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from email.utils import parsedate_to_datetime
from functools import partial
from pathlib import Path

import aiohttp

from p2pdiloco.bandwidth.capacity import PROBES_MAX
from p2pdiloco.bandwidth.probe import CAPACITY_MAX, Probe
from p2pdiloco.errors import PeerError, UserError, one_line
from p2pdiloco_bootstrap.libp2p.nat import paths
from p2pdiloco_bootstrap.libp2p.nat.reachability import (
    ASK_TIMEOUT_S,
    AUTONAT_PROTOCOL,
    dial_request,
    dial_status,
)
from p2pdiloco_bootstrap.libp2p.nat.relay import reserve
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient, WrongPeerError
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import socket_prefix
from p2pdiloco_bootstrap.libp2p.p2pd.p2pd import running_p2pd
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.libp2p.transport.streams import new_session, open_http, peer_url
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership import protobuf
from p2pdiloco_bootstrap.membership.gate import REFUSED, VISIT_HEADER
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import is_free_relay
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel, running_tunnel
from p2pdiloco_daemon.network.client import SPEC_BYTES_MAX, Exchange, ExchangeError, Refused, asking
from p2pdiloco_daemon.workflows.doctor.dialing import (
    Attempt,
    Stage,
    TunnelSummary,
    Upload,
    Visitor,
    VisitReport,
)

CONNECT_TIMEOUT_S = 20.0
"""The time limit of a handshake, which p2pd usually ends sooner.

It is generous, because the round-trip time is unknown and a relayed handshake takes eight trips.
"""
SPEC_TIMEOUT_S = 30.0
"""The time limit for fetching the spec, which suffices for the largest one at 300 kbit/s."""
HANDSHAKES_AT_ONCE = 4
"""The most addresses that are tested at once.

Each needs its own p2pd, since a p2pd with several addresses does not say which one has worked.
"""
CAPPED_S = 1.0
"""Under an upload cap, all probes together send only what the cap allows in this time."""

_DIAL_BACK_RESULTS = {0: True, 100: False}
"""Whether we can be dialed, by AutoNAT's status: 0 is OK, and 100 is a failed dial."""

DIRECT_WITHIN_S = 10.0
"""A pair that is still relayed after this time counts as relayed."""
HANDSHAKE_TIMEOUT_S = 10.0
TUNNEL_POLL_S = 0.2


async def visit(visitor: Visitor, attempts: Sequence[Attempt], scratch: Path) -> VisitReport:
    """Tries a handshake at each address that `dial_all` has reached, and visits one peer.

    Raises UserError or OSError if p2pd does not run.
    """
    with socket_prefix(scratch / "doctor") as sockets:
        slots = asyncio.Semaphore(HANDSHAKES_AT_ONCE)
        async with asyncio.TaskGroup() as tasks:
            shaking = [
                tasks.create_task(_shake_hands(attempt, f"{sockets}p2pd{i}.sock", slots))
                for i, attempt in enumerate(attempts)
            ]
        report = VisitReport(attempts=tuple(task.result() for task in shaking))
        if not visitor.relay_urls and all(each.failure for each in report.attempts):
            return report
        own = [f"-id={visitor.key}", f"-hostAddrs={multiaddrs.listen_address(*visitor.listen)}"]
        async with _running(f"{sockets}p2pd.sock", own) as control:
            if visitor.relay_urls:
                return await _visit_with_tunnel(visitor, control, report)
            good = next(each for each in report.attempts if not each.failure)
            return await _Visit(visitor, control, good).run(replace(report, peer=good.peer))


async def _visit_with_tunnel(
    visitor: Visitor, control: P2pdClient, report: VisitReport
) -> VisitReport:
    """Tries the tunnel to each peer that TCP does not reach directly, and then visits a peer.

    It chooses the earliest peer in the invite that has answered.
    """
    peers = list(dict.fromkeys(each.peer for each in report.attempts))
    answering = (each for each in report.attempts if not each.failure)
    dialable = {each.peer for each in answering if not multiaddrs.is_relayed(each.address)}
    identity = await asyncio.to_thread(Identity.load_or_create, visitor.key)
    async with running_tunnel(Tunnel(identity, visitor.relay_urls, ("0.0.0.0", 0), None)) as tunnel:
        tunnelled = await _dial_by_tunnel(tunnel, control, [p for p in peers if p not in dialable])
        attempts = (*report.attempts, *tunnelled)
        if all(each.failure for each in attempts):
            contacts = [each.peer for each in visitor.run.contacts if each.peer not in peers]
            attempts += await _dial_by_tunnel(tunnel, control, contacts)
            peers += contacts
        report = replace(report, attempts=attempts, tunnel=_summarize_tunnel(tunnel, attempts))
        working = [each for each in attempts if not each.failure]
        if not working:
            return report
        # If the tunnel reaches that peer, it is preferred to a connection through another peer.
        good = min(working, key=lambda each: (peers.index(each.peer), not each.is_tunnelled))
        path = tunnel.path_to(good.peer)
        # Free relays are run by a third party, so no test uploads are sent through them.
        may_probe = not (path and path.relay and is_free_relay(path.relay))
        visiting = _Visit(visitor, control, good, tunnel, may_probe)
        return await visiting.run(replace(report, peer=good.peer))


@asynccontextmanager
async def _running(path: str, arguments: Sequence[str]) -> AsyncIterator[P2pdClient]:
    """Runs a p2pd with its control socket at `path`, and yields a client for it."""
    async with running_p2pd([f"-listen=/unix{path}", *arguments]):
        yield P2pdClient(path)


async def _shake_hands(attempt: Attempt, path: str, slots: asyncio.Semaphore) -> Attempt:
    """Tries a handshake in a new p2pd with its socket at `path`, unless the TCP dial has failed."""
    if attempt.failure:
        return attempt
    async with slots, _running(path, ["-noListenAddrs=1"]) as control:
        try:
            await _connect(control, attempt.peer, attempt.transport)
        except (OSError, UserError) as error:
            return Attempt(attempt.address, Stage.HANDSHAKE, _why_no_handshake(error))
    return Attempt(attempt.address, Stage.HANDSHAKE)


async def _connect(control: P2pdClient, peer: str, address: str) -> None:
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        await control.connect(peer, [multiaddrs.encode(address)])


def _why_no_handshake(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {CONNECT_TIMEOUT_S:.0f} s"
    if isinstance(error, WrongPeerError):
        return "another peer answers there"
    # p2pd puts the address in square brackets before the reason.
    return str(error).rpartition("] ")[2].strip()[:200]


class _Visit:
    """The conversation with one peer, on the path that `where` has found."""

    def __init__(
        self,
        visitor: Visitor,
        control: P2pdClient,
        where: Attempt,
        tunnel: Tunnel | None = None,
        may_probe: bool = True,
    ) -> None:
        self._visitor = visitor
        self._control = control
        self._where = where
        self._tunnel = tunnel
        self._peer = where.peer
        self._may_probe = may_probe

    async def run(self, report: VisitReport) -> VisitReport:
        """Fetches the spec, measures the upload, and tests whether this machine can be reached."""
        async with new_session(partial(open_http, self._control)) as session:
            session.headers[VISIT_HEADER] = self._visitor.certificate.hex()
            try:
                # An earlier connection may be gone: a peer drops strangers that ask for nothing.
                await _connect(self._control, self._peer, await self._address())
                report = await self._ask_for_spec(session, report)
            except (OSError, EOFError) as error:
                reason = one_line(error).replace(self._peer, "it")
                return replace(report, failure=reason)
            if report.refusal or report.failure or not self._visitor.measures:
                return report
            upload = Upload(is_spared=True)
            if self._may_probe:
                upload = await self._measure_upload(Exchange(session, Traffic()))
        if self._where.is_tunnelled:  # A peer can neither dial back nor relay through a tunnel.
            return replace(report, upload=upload)
        is_dialable = await self._ask_for_dial_back()
        has_relay = not is_dialable and await self._is_granted_reservation()
        return replace(report, upload=upload, is_dialable=is_dialable, has_relay=has_relay)

    async def _address(self) -> str:
        """Returns the multiaddr at which p2pd can dial the peer."""
        if self._tunnel and self._where.is_tunnelled:
            return await self._tunnel.dial(self._peer)
        return self._where.transport

    async def _ask_for_spec(
        self, session: aiohttp.ClientSession, report: VisitReport
    ) -> VisitReport:
        """Fetches and checks the spec, and compares our clock with the response's date."""
        url = peer_url(self._peer, "/v1/spec")
        timeout = aiohttp.ClientTimeout(SPEC_TIMEOUT_S)
        async with (
            asking(self._peer),
            session.get(url, timeout=timeout, allow_redirects=False) as response,
        ):
            report = replace(report, clock_ahead_s=_ahead_s(response.headers.get("Date", "")))
            size = min(response.content_length or 0, SPEC_BYTES_MAX)
            body = await response.content.readexactly(size)
        if response.status != 200:
            words = body[:200].decode(errors="replace")
            if response.status == 403:
                return replace(report, refusal=words.removeprefix(REFUSED) or "no reason given")
            return replace(report, failure=f"it answers {response.status} {words}")
        try:
            return replace(report, spec=self._visitor.run.checked(body).spec)
        except PeerError as error:
            return replace(report, failure=f"it serves another run: {one_line(error)}")
        except UserError as error:
            return replace(report, incompatibility=one_line(error))

    async def _measure_upload(self, exchange: Exchange) -> Upload:
        """Times uploads to the peer, within the node's upload cap if it has one."""
        cap = self._visitor.upload_cap_bytes_per_s
        best = 0.0
        for _ in range(1 if cap else PROBES_MAX):
            probe = Probe(self._peer)
            try:
                while (size := probe.next_bytes) is not None:
                    if cap and probe.sent_bytes + size > cap * CAPPED_S:
                        return Upload(bytes_per_s=min(best, cap) or None, is_cut_short=True)
                    took_s = await exchange.time_upload(self._peer, size)
                    probe.answered(took_s)
                    # The cap may end the probe before it has a rate, so each upload counts too.
                    if cap:
                        best = max(best, size / took_s)
            except (ExchangeError, PeerError) as error:
                is_unserved = isinstance(error, Refused) and error.status in (403, 404, 405)
                failure = one_line(error).replace(self._peer, "the peer")
                return Upload(bytes_per_s=best or None, is_served=not is_unserved, failure=failure)
            best = max(best, probe.rate or 0.0)
            if best >= CAPACITY_MAX:
                break
        return Upload(bytes_per_s=best)

    async def _ask_for_dial_back(self) -> bool | None:
        """Asks the peer to dial us, and returns whether it could.

        Returns None if the peer does not try, as for an address in its own private network.
        """
        with suppress(OSError, EOFError):
            ours = map(multiaddrs.encode, await self._control.addresses())
            request = dial_request(self._visitor.peer, ours)
            asked = self._control.calling(self._peer, AUTONAT_PROTOCOL, request, ASK_TIMEOUT_S)
            async with asked as reply:
                status = dial_status(await protobuf.read_delimited(reply))
            return None if status is None else _DIAL_BACK_RESULTS.get(status)
        return None

    async def _is_granted_reservation(self) -> bool:
        """Whether the peer agrees to relay for us."""
        with suppress(ConnectionError):
            return (await reserve(self._control, self._peer)).is_good
        return False


def _ahead_s(date: str) -> float | None:
    """Returns how far our clock is ahead of an HTTP date that has just arrived.

    The date is truncated to whole seconds, so half a second is added to it.
    """
    try:
        return time.time() - (parsedate_to_datetime(date).timestamp() + 0.5)
    except ValueError, OverflowError:
        return None


async def _dial_by_tunnel(
    tunnel: Tunnel, control: P2pdClient, peers: Sequence[str]
) -> tuple[Attempt, ...]:
    """Connects p2pd to each peer, and gives the paths time to become direct."""
    tunnel.set_members(peers)
    async with asyncio.TaskGroup() as tasks:
        dials = [tasks.create_task(_dial_peer_by_tunnel(tunnel, control, peer)) for peer in peers]
    while not (tunnel.home_relay or tunnel.problem):  # noqa: ASYNC110 (one is set within seconds)
        await asyncio.sleep(TUNNEL_POLL_S)
    return tuple(dial.result() for dial in dials)


def _summarize_tunnel(tunnel: Tunnel, attempts: Sequence[Attempt]) -> TunnelSummary:
    """Summarizes the tunnel's state, and the best path that the `attempts` found to each peer."""
    connections: dict[str, list[str]] = {}
    failures: dict[str, str] = {}
    for attempt in attempts:
        path = tunnel.path_to(attempt.peer)
        if attempt.failure:
            failures[attempt.peer] = attempt.failure  # The tunnel's attempt comes last.
        elif not attempt.is_tunnelled:
            connections.setdefault(attempt.peer, []).append(attempt.transport)
        elif path:
            connections.setdefault(attempt.peer, []).append(multiaddrs.tunnelled(path.relay))
    return TunnelSummary(
        state=paths.describe_tunnel(tunnel),
        has_relay=tunnel.home_relay is not None,
        has_outer_address=tunnel.report.has_outer_address,
        why_not_direct=paths.why_not_direct(tunnel),
        paths=paths.describe_paths(connections, failures),
    )


async def _dial_peer_by_tunnel(tunnel: Tunnel, control: P2pdClient, peer: str) -> Attempt:
    address = f"{multiaddrs.tunnelled(None)}/p2p/{peer}"
    try:
        local_address = await tunnel.dial(peer)
    except ConnectionError as error:
        return Attempt(address, Stage.CONNECTION, str(error))
    with suppress(TimeoutError):
        async with asyncio.timeout(DIRECT_WITHIN_S):
            while (path := tunnel.path_to(peer)) and path.relay:  # noqa: ASYNC110 (it is polled)
                await asyncio.sleep(TUNNEL_POLL_S)
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            await control.connect(peer, [multiaddrs.encode(local_address)])
    except OSError:
        return Attempt(address, Stage.HANDSHAKE, "its tunnel answers, but its p2pd does not")
    return Attempt(address, Stage.HANDSHAKE)
