"""Prints the invites of a new run, and admits its first members, while the run is checked."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_daemon.network.audience import Audience
from p2pdiloco_daemon.owner.bootstrap_peer import messages
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer, BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.unsigned_run import UnsignedRun
from p2pdiloco_daemon.owner.bootstrap_peer.invite_addresses import InviteAddresses
from p2pdiloco_daemon.owner.bootstrap_peer.lobby import Lobby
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
