"""A node's background tasks.

`discover` finds members in the DHT, and `save_periodically` writes the ledger. `outlast_twins`
copes with a *twin*, which is another process with this node's key. `drain_when_asked` stops the
training on request, and `tell_of_sleep` reacts to a suspend.
"""

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from itertools import count, islice

from p2pdiloco.bandwidth.uplink import SLOW_LINK
from p2pdiloco.node import Node
from p2pdiloco.protocol import events
from p2pdiloco.protocol.events import TwinSeen
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco_bootstrap.libp2p.discovery import (
    BOOTSTRAP_ROLE,
    Discovery,
    DiscoveryWarnings,
    credential_in,
)
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership.key_use import KeyUse
from p2pdiloco_daemon.system.waiting import is_set_within
from p2pdiloco_daemon.training.learner.supervision.learner import Learner
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from p2pdiloco_daemon.training.shell.interface import Expected
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

SAVE_PERIOD_S = 2.0
SAVES_PER_MEASUREMENT = 15
"""The disk space in use is measured once in this many saves, because that visits every file."""
DISCOVERY_S = (1.0, 60.0)
"""The first and the longest pause between two lookups of the members. The pause doubles each
time."""
SLOW_DISCOVERY_S = 240.0
"""The longest pause on a slow link, because a lookup costs about 40 kB. It stays well below the 600
s for which the DHT keeps this node's record."""
LEARNER_ROLE = "learner"
OBSERVER_ROLE = "observer"
PEERS_REMEMBERED = 16
"""The number of members whose addresses are saved. With them, a restarted node finds the swarm even
if no bootstrap peer is left."""
TWIN_POLL_S = 1.0

TWIN_LOOKUP_PAUSE_S = (4.0, 240.0)
"""The first and the longest pause between DHT lookups for a rumoured twin. The pause doubles."""


logger = logging.getLogger(__name__)


class SettleRequest:
    """Holds a request to settle, which means to stop training and let the last merges arrive.

    The status page can take the request before the node has a core.
    """

    def __init__(self) -> None:
        self.asked = asyncio.Event()

    async def __call__(self) -> None:
        self.asked.set()


async def drain_when_asked(
    request: SettleRequest, learner: Learner, shell: NodeShell, report: LearnerReport
) -> None:
    """Waits for a request to settle, and then pauses the learner and tells the core."""
    await request.asked.wait()
    learner.pause()
    report.paused = True
    shell.post(events.SettleAsked())


def tell_of_sleep(shell: NodeShell, rediscover: asyncio.Event, seconds: float) -> None:
    """Reports that the machine slept, and wakes `discover`."""
    text = (
        f"this machine slept, or the process was stopped, for {seconds:.0f} s; "
        "looking for the others again"
    )
    shell.notes.append((asyncio.get_running_loop().time(), text))
    logger.warning("%s", text)
    rediscover.set()


async def discover(
    host: Host,
    membership_id: str,
    shell: NodeShell,
    rediscover: asyncio.Event,
) -> None:
    """Keeps announcing this node in the DHT, and posts the members that it finds there.

    The pauses between lookups grow, and `rediscover` resets them. While the members of the last
    lookup are exactly those whose heartbeats arrive, the longest pause is used.
    """
    storage = shell.storage
    roles = (BOOTSTRAP_ROLE, OBSERVER_ROLE) if shell.node.config.is_owner else (LEARNER_ROLE,)
    discovery = Discovery(host, membership_id)
    host.consult(discovery)
    remembered = await storage.disk.run(storage.load_peers)
    for peer, addresses in remembered.items():
        host.remember(peer, addresses)
    if remembered:
        shell.post(events.PeersFound(tuple(remembered)))
    problems = DiscoveryWarnings()
    pause_s, longest_s = DISCOVERY_S
    now = asyncio.get_running_loop().time
    while True:
        members: tuple[PeerId, ...] = ()
        credentials: tuple[Credential, ...] = ()
        try:
            await discovery.announce(roles)
            listed = await discovery.members()
            records = [each for each in listed if {LEARNER_ROLE, OBSERVER_ROLE} & set(each.roles)]
            if shell.node.config.is_robust:
                credentials = tuple(filter(None, map(credential_in, records)))
            found = {PeerId(m.peer): m.addresses for m in records if m.peer != host.peer_id}
            members = tuple(found)
            # The members just found come first, and their new addresses replace the old ones.
            newest_first = found | remembered | found
            remembered = dict(islice(newest_first.items(), PEERS_REMEMBERED))
            # Save even if nothing has changed, because a full disk may have refused the last save.
            storage.save_peers(remembered)
            problems.succeeded(await discovery.clock_offset())
        except Expected as error:
            problems.failed(error, host)
        shell.post(events.PeersFound(members, credentials))
        if remembered:
            host.forget_contacts()
        looked_up_at = now()
        while not await is_set_within(rediscover, pause_s):
            pause_s = min(2 * pause_s, longest_s)
            if _needs_lookup(shell.node, members, now() - looked_up_at):
                break
            with suppress(OSError):  # The next full lookup reports a DHT that does not answer.
                await discovery.look_up_relays()
        else:  # `rediscover` was set, so the next lookup happens at once.
            rediscover.clear()
            pause_s = DISCOVERY_S[0]


async def save_periodically(shell: NodeShell) -> None:
    """Saves the ledger and the deferred writes every few seconds, as far as the budget allows.

    It also answers an export's request to save, and measures the disk space in use.
    """
    storage = shell.storage
    for num_saves in count():
        await asyncio.sleep(SAVE_PERIOD_S)
        if storage.ledger_bucket.allows():
            shell.save()
        storage.disk.save_deferred()
        await storage.answer_save_request()
        if num_saves % SAVES_PER_MEASUREMENT == 0:
            await storage.measure_disk(storage.store.directory)


async def outlast_twins(shell: NodeShell, key_use: KeyUse, rediscover: asyncio.Event) -> None:
    """Keeps the node in its run while a twin, a copy with its key, comes and goes.

    `membership.key_use` detects a twin, and a peer's report of one prompts a lookup for proof.
    Peers take a twin for a restart of this node, and ignore our heartbeats from then on. This node
    therefore takes a higher incarnation, as a restart would.
    """
    now = asyncio.get_running_loop().time
    pause_s, longest_s = TWIN_LOOKUP_PAUSE_S
    next_lookup_at = now()
    twin = None
    while True:
        await asyncio.sleep(TWIN_POLL_S)
        if shell.is_twin_rumoured and now() >= next_lookup_at:
            shell.is_twin_rumoured = False
            rediscover.set()
            next_lookup_at = now() + pause_s
            pause_s = min(2 * pause_s, longest_s)
        # A twin that ends needs a new incarnation too, because peers take its goodbye for ours.
        if key_use.twin != twin and not key_use.is_later:
            shell.post(TwinSeen(key_use.twin_wrote_at))
        twin = key_use.twin


def _needs_lookup(node: Node, found: Collection[PeerId], age_s: float) -> bool:
    """Returns whether the last lookup, which `found` these members, is too old or out of date."""
    is_slow = 0 < 1e6 * node.read.training().uplink_mb_s < SLOW_LINK
    alive = {member.peer for member in node.read.members() if member.is_alive}
    is_old = age_s >= (SLOW_DISCOVERY_S if is_slow else DISCOVERY_S[1])
    return is_old or not alive or alive != set(found)
