"""Keeps the lists of a run's members current.

The members file is for the owner's commands. A run on the members' own data also has a roster,
which lists the members and the size of their data. `RosterSigner` issues it as an order when it
changes.

The `observer` runs this node's core. It is None before the run is signed, and in a peer that does
not follow the merges.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Sequence

from p2pdiloco.node import Node
from p2pdiloco.protocol.events import InvitesListed
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.presence.attendance import counted_tokens
from p2pdiloco.protocol.signed.orders import Roster
from p2pdiloco_bootstrap.libp2p.nat.reach import PathKind
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer, BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import Outage
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    WRITE_PERIOD_S,
    MembersFile,
    write_members,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    DEFAULT_INVITE,
    RELAY_INVITE,
    InviteEntry,
    is_closed,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.people import PLACEHOLDER_PREFIX
from p2pdiloco_daemon.owner.bootstrap_peer.observer import Observer
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.stages import MemberStage

_IMPERSONAL = ("", DEFAULT_INVITE, RELAY_INVITE)
"""The names of the invites that are made for nobody in particular."""

logger = logging.getLogger(__name__)


class MembersWriter:
    """Refreshes the member registry, and writes it to the members file."""

    def __init__(self, peer: BootstrapPeer, observer: Observer | None) -> None:
        self._peer = peer
        self._observer = observer
        self._outage = Outage("cannot write the members file")
        self._saving = threading.Lock()
        self._roster = None
        if observer and peer.options.signed.spec.keeps_roster:
            self._roster = RosterSigner(peer.options, observer.shell.node)

    async def run(self, take_orders: Callable[[], Awaitable[None]]) -> None:
        """Writes the file periodically, and a last time when cancelled.

        `take_orders` is called before each periodic write, because the file counts the orders.
        """
        try:
            while True:
                await asyncio.sleep(WRITE_PERIOD_S)
                await take_orders()
                await self.write()
        finally:
            await self.write(is_running=False)

    async def write(self, is_running: bool = True) -> None:
        """Refreshes the registry from all its sources, updates the roster, and writes the file.

        The core waits for members in a run with a roster, and at the start and the end of any run.
        It is then also told the names of the invites, so that it can say who is missing.
        """
        peer = self._peer
        owner_file = await asyncio.to_thread(peer.options.owner_files.read)
        peer.registry.take_gate(peer.gate, {each.key: each.name for each in owner_file.invites})
        shell = self._observer.shell if self._observer else None
        if shell and (self._roster or shell.node.read.progress().pauses_learner):
            shell.post(self._invites_event(owner_file.invites))
        invited = self._expected_invites(owner_file.invites)
        if self._roster and is_running:
            await self._roster.update(invited, self._downloading())
        if self._observer:
            await self._observer.update_registry()
            peer.registry.update_run(
                is_confirmed=self._observer.shell.node.read.progress().is_final
            )
        if peer.network.host:
            peer.registry.take_tunnels(peer.network.host.has_tunnel)
        paths = peer.network.paths()
        connected = {each for each in paths if paths[each].kind is not PathKind.NONE}
        peer.stages.refresh({*connected, peer.identity.peer_id})
        peer.registry.update_run(num_orders=len(peer.orders.orders))
        with self._outage:
            await asyncio.to_thread(self._save, peer.registry.file(is_running))

    def _invites_event(self, invites: Sequence[InviteEntry]) -> InvitesListed:
        """Returns the event that says who has joined with each personal invite, and which are
        unused."""
        members = self._peer.registry.entries.values()
        orders = self._peer.orders
        named = [each for each in invites if each.name not in _IMPERSONAL]
        names = {each.key: each.name for each in named}
        used = {each.invite for each in members}
        usable = filter(self._is_usable, named)
        joined = {PeerId(each.peer): names[each.invite] for each in members if each.invite in names}
        unused = [each for each in usable if each.key not in used]
        stages = {
            PeerId(each.peer): "stuck" if each.is_joining and each.obstacle else each.stage
            for each in members
            if each.stage and not orders.revocation_of(each.peer, each.invite)
        }
        return InvitesListed(joined, tuple(each.name for each in unused), stages, names)

    def _expected_invites(self, invites: Sequence[InviteEntry]) -> list[str]:
        """Returns the keys of the invites that the roster is to list even before their first use.

        Each named person has one: the invite that is in use, or else the newest. An invite whose
        name `train` has made up counts only once it is used.
        """
        options = self._peer.options
        if not options.run.spec.security.robust:  # The core cannot tell who has used which.
            return []
        registry = self._peer.registry
        used = {each.invite for each in registry.entries.values()}
        of_relays = {
            each.invite for each in registry.entries.values() if each.peer in registry.run.relays
        }
        # Used invites sort last, and so replace a person's unused ones in `keys` below.
        usable = sorted(filter(self._is_usable, invites), key=lambda each: each.key in used)
        named = [
            each
            for each in usable
            if each.key in used or not each.name.startswith(PLACEHOLDER_PREFIX)
        ]
        keys = {each.name: each.key for each in named if each.name not in _IMPERSONAL}
        expected = [key for key in keys.values() if key not in of_relays]
        if self._observer and self._observer.model_work.means_to_train:
            expected.append(self._peer.gate.certificate.invite)
        return expected

    def _downloading(self) -> set[str]:
        """Returns the invites of the members that are fetching the base model without a problem."""
        members = self._peer.registry.entries.values()
        fetching = [each for each in members if each.stage == MemberStage.FETCHING_BASE.words]
        return {each.invite for each in fetching if each.invite and not each.obstacle}

    def _is_usable(self, invite: InviteEntry) -> bool:
        orders = self._peer.orders
        return invite.expires_at > time.time() and not is_closed(orders, invite.key)

    def _save(self, members: MembersFile) -> None:
        with self._saving:  # A write whose caller was cancelled may still be running.
            write_members(self._peer.options.directory, members)


class RosterSigner:
    """Issues each roster as the owner's commands issue their orders, and reports new sizes."""

    def __init__(self, options: BootstrapPeerOptions, node: Node) -> None:
        spec = options.signed.spec
        orders = node.read.orders()
        assert spec.genesis
        self._options = options
        self._node = node
        self._sample_tokens = spec.genesis.epoch_tokens or 0
        self._signed = orders.roster
        self._outage = Outage("cannot save the roster of members")

    async def update(self, invited: Collection[str], downloading: Collection[str]) -> None:
        """Signs a new roster if one is due. The arguments are those of `next_roster`."""
        epochs = self._options.signed.spec.end.epochs
        roster = self._node.read.next_roster(invited, epochs, self._sample_tokens, downloading)
        if roster is None or roster == self._signed:  # The last one may be on its way to the core.
            return
        with self._outage:
            await asyncio.to_thread(self._options.issue, roster)
            self._report_sizes(roster)
            self._signed = roster

    def _report_sizes(self, roster: Roster) -> None:
        known = {each.invite: each.size for each in self._signed.entries}
        counted = counted_tokens(roster.entries, self._sample_tokens)
        for entry in roster.entries:
            if entry.size is None or entry.size == known.get(entry.invite):
                continue
            name = self._node.read.names_of([entry])
            news = f"{name} has announced {plural(entry.size.examples, 'example')}"
            if roster.end_tokens and counted[entry.invite] < entry.size.tokens:
                logger.warning(
                    "%s, far more data than the others, so an epoch counts only a part of it; "
                    "`p2pdiloco amend --epochs` lengthens the run",
                    news,
                )
            else:
                logger.info("%s", news)
