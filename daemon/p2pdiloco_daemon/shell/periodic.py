"""A node's background tasks: discovery, saving, and progress reports."""

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from itertools import islice
from math import inf
from pathlib import Path

from p2pdiloco.bandwidth.relay_share import Share, tightest_share
from p2pdiloco.bandwidth.uplink import SLOW_LINK, Uplink
from p2pdiloco.display import short_id
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.serving import Traffic
from p2pdiloco_daemon.learner.learner import Learner
from p2pdiloco_daemon.learner.report import LearnerReport
from p2pdiloco_daemon.peers.capacity import measure_capacity
from p2pdiloco_daemon.peers.client import Exchange
from p2pdiloco_daemon.peers.network import Network
from p2pdiloco_daemon.shell.interface import Expected
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.system.waiting import is_set_within

SAVE_PERIOD_S = 2.0
USAGE_PERIOD_S = 2.0
DISCOVERY_S = (1.0, 60.0)
"""First and longest pause between looks into the DHT; it doubles."""
SLOW_DISCOVERY_S = 240.0
"""The longest pause on a slow link, since a look costs some 40 kB. The record lasts 600 s."""
PROBED_SLOWER_MAX = 64
"""A slow link that is this much slower than ours is not probed: the probe would time its queue."""
LEARNER_ROLE = "learner"
OBSERVER_ROLE = "observer"
PEERS_REMEMBERED = 16
"""Members whose addresses are kept: a restart finds the swarm when no first peer is left."""

logger = logging.getLogger(__name__)


class SettleRequest:
    """The page's request to settle, passed on to the node once there is one."""

    def __init__(self) -> None:
        self.asked = asyncio.Event()

    async def __call__(self) -> None:
        self.asked.set()


async def drain_when_asked(
    request: SettleRequest, learner: Learner, shell: NodeShell, report: LearnerReport
) -> None:
    await request.asked.wait()
    learner.pause()
    report.paused = True
    shell.post(events.SettleAsked())


def tell_of_sleep(shell: NodeShell, look_again: asyncio.Event, seconds: float) -> None:
    """Reports that the machine slept, and wakes `discover`."""
    text = (
        f"this machine slept, or the process was stopped, for {seconds:.0f} s; "
        "looking for the others again"
    )
    shell.notes.append((asyncio.get_running_loop().time(), text))
    logger.warning("%s", text)
    look_again.set()


async def discover(
    host: Host,
    run_id: str,
    shell: NodeShell,
    storage: NodeStorage,
    look_again: asyncio.Event,
    roles: tuple[str, ...] = (LEARNER_ROLE,),
) -> None:
    """Announces this node and looks up members, with a backoff that `look_again` resets. While
    the last look agrees with the heartbeats, it takes the longest pause."""
    discovery = Discovery(host, run_id)
    host.consult(discovery)
    remembered = await storage.disk.run(storage.load_peers)
    for peer, addresses in remembered.items():
        host.remember(peer, addresses)
    if remembered:
        shell.post(events.PeersFound(tuple(remembered)))
    pause_s, longest_s = DISCOVERY_S
    state, now = shell.node.state, asyncio.get_running_loop().time
    while True:
        members: tuple[PeerId, ...] = ()
        try:
            await discovery.announce(roles)
            found = {
                PeerId(m.peer): m.addresses
                for m in await discovery.members()
                if {LEARNER_ROLE, OBSERVER_ROLE} & set(m.roles) and m.peer != host.peer_id
            }
            members = tuple(found)
            remembered = dict(islice((found | remembered | found).items(), PEERS_REMEMBERED))
            storage.save_peers(remembered)  # known or not: a full disk may have refused it
            offset = await discovery.clock_offset()
            if offset and (problem := offset.problem()):
                logger.warning("%s", problem)
        except Expected as error:
            logger.warning("discovery: %s", error or "no answer from the DHT")
        shell.post(events.PeersFound(members))
        looked_at = now()
        while not await is_set_within(look_again, pause_s):
            pause_s = min(2 * pause_s, longest_s)
            if _needs_look(state, members, now() - looked_at):
                break
            with suppress(OSError):  # the next full look reports a DHT that does not answer
                await discovery.look_up_relays()
        else:
            look_again.clear()
            pause_s = DISCOVERY_S[0]


def _needs_look(state: CoreState, found: Collection[PeerId], age_s: float) -> bool:
    is_slow = state.config.adaptive and 0 < 1e6 * state.uplink_mb_s < SLOW_LINK
    alive = {member.peer for member in state.membership.alive(state.now)}
    is_old = age_s >= (SLOW_DISCOVERY_S if is_slow else DISCOVERY_S[1])
    return is_old or not alive or alive != set(found)


async def save_periodically(storage: NodeStorage, shell: NodeShell, directory: Path) -> None:
    """Saves the ledger and measures the disk, every few seconds."""
    while True:
        await asyncio.sleep(SAVE_PERIOD_S)
        shell.save()
        await storage.measure_disk(directory)


async def report_uplink_capacity(
    shell: NodeShell, exchange: Exchange, traffic: Traffic, network: Network
) -> None:
    """Keeps the node's uplink figure at the measured capacity, or at its share of a relay's uplink
    if that is less. An observer does not pace its bodies by it: it serves many joiners at once, and
    a probe may show only what one of them can take."""
    state, now = shell.node.state, asyncio.get_running_loop().time
    uplink = Uplink() if state.config.is_observer else traffic.uplink
    measured_mb_s, share_mb_s, spared = 0.0, inf, set[str]()

    def members() -> list[str]:
        useful_mb_s = min(SLOW_LINK / 1e6, state.uplink_mb_s / PROBED_SLOWER_MAX)
        heard = state.membership.recent_heartbeats(now())
        return [member.peer for member, _ in heard if not 0 < member.uplink_mb_s < useful_mb_s]

    def probed() -> list[str]:
        """A probe through the relay that limits us would fill it, and tell nothing new."""
        return [peer for peer in members() if peer not in spared or not measured_mb_s]

    def announce(mb_s: float) -> None:
        nonlocal measured_mb_s
        measured_mb_s = mb_s
        state.uplink_mb_s = share_mb_s if share_mb_s < (mb_s or inf) else mb_s

    def num_served() -> int:
        load = network.host.relay_loads.get(state.me) if network.host else None
        return len(load.users) if load else 0

    async with asyncio.TaskGroup() as tasks:
        direct = network.direct_peers
        probing = measure_capacity(exchange, uplink, probed, direct, announce, num_served)
        tasks.create_task(probing, name="probes")
        while True:
            await asyncio.sleep(USAGE_PERIOD_S)
            if not (host := network.host):
                continue
            host.uplink = 1e6 * measured_mb_s
            routes = await network.routes() if host.relay_loads else {}
            routes = {peer: routes[peer] for peer in members() if peer in routes}
            share = tightest_share(state.me, host.uplink, host.relay_loads, routes)
            share_mb_s = share.rate / 1e6 if share else inf
            spared = {peer for peer in routes if share and share.relay in routes[peer]}
            uplink.keep_within(1e6 * share_mb_s)
            announce(measured_mb_s)
            _tell_of_limit(traffic, share, state.me)


def _tell_of_limit(traffic: Traffic, share: Share | None, me: str) -> None:
    words = None
    if share:
        relay = "its own uplink" if share.relay == me else f"the relay {short_id(share.relay)}"
        words = (
            f"this node plans for {8e-6 * share.rate:.3g} Mbit/s, because {share.num_parts} nodes "
            f"share the {8e-6 * share.relays_uplink:.3g} Mbit/s of {relay}"
        )
    if words != traffic.relay_limit:
        logger.info("%s", words or "no relay limits this node any more")
        traffic.relay_limit = words


async def report_uplink_usage(shell: NodeShell, traffic: Traffic) -> None:
    """Keeps the node's uplink figure at the recent peak of what it sent, within its cap."""
    state, sent_before = shell.node.state, traffic.up.total()
    while True:
        await asyncio.sleep(USAGE_PERIOD_S)
        sent = traffic.up.total()
        rate_mb_s = (sent - sent_before) / USAGE_PERIOD_S / 1e6
        carried_mb_s = (traffic.uplink.carried or 0.0) / 1e6
        peak_mb_s = max(rate_mb_s, carried_mb_s, 0.98 * state.uplink_mb_s)
        state.uplink_mb_s = min(peak_mb_s, (traffic.uplink.allowed or inf) / 1e6)
        sent_before = sent
