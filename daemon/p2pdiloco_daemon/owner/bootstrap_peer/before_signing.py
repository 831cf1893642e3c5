"""Prints the invites of a new run, and admits its first members, while the run is checked.

Until the run is signed, the `Lobby` serves those members the notice of the draft, and the base.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from aiohttp import web

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco_bootstrap.http.peer_api import MESSAGE_BYTES_MAX, add_files
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, new_application, send_body
from p2pdiloco_bootstrap.membership.draft_notice import NOTICE_PATH, POLL_S, DraftNotice
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.network.audience import Audience
from p2pdiloco_daemon.owner.bootstrap_peer import messages
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer, BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import UnsignedRun
from p2pdiloco_daemon.owner.bootstrap_peer.invite_addresses import InviteAddresses
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_label import label_of
from p2pdiloco_daemon.owner.bootstrap_peer.members_writer import MembersWriter
from p2pdiloco_daemon.owner.preflight.launch import OnBase
from p2pdiloco_daemon.system.progress import erase_bar_of_child
from p2pdiloco_daemon.system.terminal import ESSENTIAL, Detail, is_brief
from p2pdiloco_daemon.system.waiting import in_background

Prepare = Callable[[BootstrapPeerOptions, OnBase | None], Awaitable[BootstrapPeerOptions]]
"""Checks and signs the run unless it is signed, and completes the options that depend on it."""

_STILL_VALID = (
    "the run cannot start. The invites stay valid if you mend the cause below and start again with "
    "the same data, or with the same names after --invite"
)

FAREWELL_S = 4 * POLL_S
"""How long the notice of a failed check is served, so that every member who waits gets it."""

logger = logging.getLogger(__name__)


class Invitation(NamedTuple):
    """The invites that were printed, by name, and who can use them."""

    invites: dict[str, str]
    audience: Audience


async def prepare_while_inviting(
    peer: BootstrapPeer, addresses: InviteAddresses, prepare: Prepare
) -> tuple[BootstrapPeerOptions, Invitation]:
    """Runs `prepare` for an unsigned run. If it fails, the members who wait are told."""
    options = peer.options
    run = options.run
    assert isinstance(run, UnsignedRun)
    lobby = Lobby(options.owner, run.membership_id, options.directory)
    members = MembersWriter(peer, None)
    peer.status.sentence = "Checking the run. Friends can join already."
    async with (
        peer.network.working(partial(_serve, peer, lobby, addresses)),
        in_background(members.run(partial(_greet, peer, set())), "early members"),
        asyncio.TaskGroup() as tasks,
    ):
        inviting = tasks.create_task(_invite(options, addresses), name="invites")
        try:
            prepared = await prepare(options, lobby.name_base)
        except P2PDilocoError:
            if inviting.done():
                options.say(_STILL_VALID)
            await lobby.tell_of_failure()
            raise
        return prepared, await inviting


class Lobby:
    """Serves the members who have joined early. It has no route to the run's data."""

    def __init__(self, owner: Identity, membership_id: str, directory: Path) -> None:
        self._owner = owner
        self._membership_id = membership_id
        self._root = RunFiles.in_directory(directory).root
        self._notice = DraftNotice().signed(owner, membership_id)
        self._files: dict[str, Path] = {}
        self._was_asked = False

    def application(self, traffic: Traffic) -> web.Application:
        async def notice(request: web.Request) -> web.StreamResponse:
            self._was_asked = True
            return await send_body(request, self._notice, "draft", traffic)

        app = new_application(MESSAGE_BYTES_MAX)
        app.router.add_get(NOTICE_PATH, notice)
        add_files(app, self._files, traffic)
        return app

    async def name_base(self, base: BaseFiles) -> None:
        """Tells the members of the base, and serves each of its files once that is on disk."""
        self._notice = DraftNotice(base=base).signed(self._owner, self._membership_id)
        self._files.update({file.sha256: self._root / file.name for file in base.files})

    async def tell_of_failure(self) -> None:
        """Tells the members that the check has failed, and gives them the time to ask."""
        self._notice = DraftNotice(has_failed=True).signed(self._owner, self._membership_id)
        if self._was_asked:
            await asyncio.sleep(FAREWELL_S)


async def _serve(peer: BootstrapPeer, lobby: Lobby, addresses: InviteAddresses, host: Host) -> None:
    app = lobby.application(peer.traffic)
    peer.stages.add_route(app)
    async with host.serving(app):
        await addresses.keep(host)


async def _invite(options: BootstrapPeerOptions, addresses: InviteAddresses) -> Invitation:
    audience = await addresses.first_audience()
    invites = await addresses.invites(audience)
    erase_bar_of_child()
    options.say(Detail(messages.invitation(options, invites, audience)))
    if is_brief():
        options.say(messages.brief_invitation(options, invites, audience))
    return Invitation(invites, audience)


async def _greet(peer: BootstrapPeer, greeted: set[str]) -> None:
    """Tells the owner of each member who has joined since the last call."""
    for entry in peer.registry.entries.values():
        if entry.is_joining and entry.peer not in greeted:
            greeted.add(entry.peer)
            label = label_of(entry.peer, entry.invite_name, entry.name)
            erase_bar_of_child()
            logger.info("member %s has joined, and waits for the run", label, extra=ESSENTIAL)
