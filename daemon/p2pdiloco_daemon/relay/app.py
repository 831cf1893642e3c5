"""Builds and runs a dedicated relay, which waits to be claimed and then serves its run.

A new relay prints a secret *ticket*. A run's owner *claims* the relay by presenting that ticket
with an invite to the run. Until then it relays for nobody. Afterwards p2pd relays for whoever asks,
so the gate disconnects every peer that has not shown a certificate of the run within seconds.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from p2pdiloco_bootstrap.libp2p.discovery import RELAY_ROLE, Discovery
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.relay_ticket import RelayTicket, secret_of
from p2pdiloco_daemon.network.audience import Audience, wait_for_audience
from p2pdiloco_daemon.network.capacity import measure_capacity
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.network.network import Work, running_network
from p2pdiloco_daemon.network.relay_claims import answer_claims
from p2pdiloco_daemon.relay.directory import (
    RelaySettings,
    closed_gate,
    join_run,
    relay_gate,
    served_run,
)
from p2pdiloco_daemon.storage.admission import keeping_membership
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE, NodeDirectory
from p2pdiloco_daemon.system.awake import keeping_awake
from p2pdiloco_daemon.system.signals import run_until, stop_signals

POLL_S = 20.0
"""The interval at which the relay reads the DHT, and asks a member for the owner's orders."""
DISTANCES_POLL_S = 2.0
"""The interval at which it checks how far away each member is, for measuring its uplink."""

UNREACHABLE = (
    "a relay is of use only where members can dial it: open or forward its TCP port, and name the "
    "outer address with --announce HOST:PORT"
)

Say = Callable[[str], None]

logger = logging.getLogger(__name__)


async def run_relay(
    directory: Path, settings: RelaySettings, say: Say, supervisor_fd: int | None = None
) -> None:
    """Runs the relay until a stop signal. The caller must have locked the directory."""
    with stop_signals(supervisor_fd) as stop:
        async with keeping_awake("Relaying for a run"):
            await run_until(stop, _serve(directory, settings, say))


async def _serve(directory: Path, settings: RelaySettings, say: Say) -> None:
    """Runs one host until the relay is claimed, and then another with the run's gate."""
    # This reuses the last port if it is free. It needs no run, so the run's fields are empty.
    choose_port = NodeDirectory(directory, "", "", ()).listen_port
    port = settings.port or await asyncio.to_thread(choose_port, settings.listen)
    options = HostOptions(
        identity_path=directory / IDENTITY_FILE,
        gate=await asyncio.to_thread(closed_gate, directory),
        listen=(settings.listen, port),
        announced=settings.announced,
        upnp=settings.upnp,
        tunnel=settings.tunnel,
    )
    while (run := await asyncio.to_thread(served_run, directory)) is None:
        claimed = asyncio.Event()
        await _run_host(options, partial(_wait_for_claim, directory, say, claimed), claimed)
    ended = asyncio.Event()
    gate = await asyncio.to_thread(relay_gate, run)
    options = replace(
        options,
        bootstraps=run.bootstraps,
        contacts=run.contacts,
        tunnel_relays=run.relays,
        reachability="public",
        gate=gate,
    )
    async with keeping_membership(gate, directory, ended.set):
        await _run_host(options, partial(_relay, run, say), ended)


async def _run_host(options: HostOptions, work: Work, ended: asyncio.Event) -> None:
    """Runs `work` on a host with these options, until `ended` is set."""
    # An unclaimed relay must relay for nobody, which a traffic-limited network guarantees.
    is_idle = options.reachability != "public"
    network = running_network(lambda: options, ended.set, is_traffic_limited=is_idle)
    async with network as running, running.working(work):
        try:
            await ended.wait()
        finally:
            count = running.num_dependents()
            if count:
                logger.warning("peers that are cut off until this relay is back: %d", count)


async def _wait_for_claim(directory: Path, say: Say, done: asyncio.Event, host: Host) -> None:
    """Prints the relay's ticket, and sets `done` once an owner has claimed the relay."""
    claimed = await answer_claims(host, partial(join_run, directory))
    audience = await wait_for_audience(host, say, direct_only=True)
    transports = (address.removesuffix(f"/p2p/{host.peer_id}") for address in audience.addresses)
    ticket = RelayTicket(host.peer_id, tuple(transports), secret_of(host.identity))
    lines = [
        *_reach(audience),
        "ticket; send it privately to the run's owner, since whoever has it can claim this relay:",
        f"\n{ticket}\n",
        "next, on the owner's machine: p2pdiloco bootstrap FILE --relay TICKET",
    ]
    say("\n".join(lines))
    await claimed.wait()
    done.set()


async def _relay(run: NodeDirectory, say: Say, host: Host) -> None:
    """Serves the run. Claims are still answered, since the bootstrap peer repeats them."""
    await answer_claims(host, partial(join_run, run.directory))
    discovery = Discovery(host, run.membership_id)
    host.consult(discovery)
    connected: list[str] = []  # `_watch_members` updates it in place for `_measure_uplink`.
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(discovery.keep_announced((RELAY_ROLE,)), name="announcing")
        tasks.create_task(_watch_members(host, discovery, connected), name="members")
        tasks.create_task(_measure_uplink(host, connected), name="uplink")
        audience = await wait_for_audience(host, say, direct_only=True)
        serving = f"relaying for the run {run.membership_id[:16]}; Ctrl-C stops it"
        say("\n".join([f"reached at {', '.join(audience.addresses)}", *_reach(audience), serving]))


async def _watch_members(host: Host, discovery: Discovery, connected: list[str]) -> None:
    """Keeps the list of `connected` members current, and logs changes in their number."""
    logged_counts = (0, 0)
    while True:
        await asyncio.sleep(POLL_S)
        with suppress(OSError):  # The DHT is slow, or p2pd is gone, which `Host.watch` reports.
            found = {member.peer for member in await discovery.members()}
            connected[:] = sorted(found & (await host.connections()).keys())
            if connected:
                host.greet(random.choice(connected))  # A handshake brings the owner's new orders.
            counts = (len(connected), host.num_dependents)
            if counts != logged_counts:
                logger.info("peers connected: %d; depending on this relay: %d", *counts)
                logged_counts = counts


async def _measure_uplink(host: Host, connected: list[str]) -> None:
    """Measures the uplink, and publishes it in our DHT record so that members can plan with it."""

    async def direct() -> list[str]:
        return connected

    def probed() -> list[str]:
        return list(filter(host.may_send_bulk, connected))

    def announce(mb_s: float) -> None:
        host.uplink = 1e6 * mb_s

    traffic = Traffic(round_trips=host.round_trips)
    exchange = Exchange(host.session(), traffic)
    probing = measure_capacity(
        exchange, traffic.uplink, probed, direct, announce, lambda: len(connected)
    )
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(probing, name="probes")
        while True:
            traffic.uplink.distances.update(host.distances(), connected)
            await asyncio.sleep(DISTANCES_POLL_S)


def _reach(audience: Audience) -> list[str]:
    """Returns the lines that say who can reach this relay, with advice if not everybody can."""
    advice = [] if audience.is_open else [UNREACHABLE]
    return [f"who can reach this relay: {audience.words}", *advice]
