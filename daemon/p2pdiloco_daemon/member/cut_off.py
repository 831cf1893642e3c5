"""Pauses the learner of a member that has lost all other members, and resumes it when they return.

The network keeps running meanwhile. `training.isolation` decides when to pause, from the learners
that the node has trained with. DIR/partners.json keeps them across a restart.
"""

import asyncio
import logging
from contextlib import suppress

from p2pdiloco.node import Node
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.names import name_list
from p2pdiloco.protocol.state import Condition
from p2pdiloco_bootstrap.libp2p.interfaces import local_interfaces
from p2pdiloco_daemon.member.parts import NodeParts
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.isolation import Isolation, Phase
from p2pdiloco_daemon.training.learner.supervision.learner import Learner
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

POLL_S = 1.0
PARTNERS_SAVED = 16
"""The most partners that are saved. One is enough to make a restarted node wait, and the full list
of a large swarm would change too often."""

_SAVED = "partners"

logger = logging.getLogger(__name__)


async def pause_while_cut_off(
    context: NodeParts, shell: NodeShell, learner: Learner, report: LearnerReport
) -> None:
    """Checks once a second whether the node is cut off, and pauses or resumes its learner."""
    saved = await shell.storage.disk.run(_load_partners, shell.storage)
    isolation = Isolation(saved)
    context.status.isolation = isolation
    context.control.on_resume = isolation.train_alone
    try:
        await _follow(isolation, saved, context, shell, learner, report)
    finally:  # The owner's node outlives its learner.
        context.status.isolation = Isolation()


async def _follow(
    isolation: Isolation,
    saved: list[PeerId],
    context: NodeParts,
    shell: NodeShell,
    learner: Learner,
    report: LearnerReport,
) -> None:
    phase = isolation.phase
    while True:
        await asyncio.sleep(POLL_S)
        if context.network.isolation_reason():
            context.status.has_network = await asyncio.to_thread(_has_network)
        _update_isolation(isolation, context, shell)
        partners = sorted(isolation.partners)[:PARTNERS_SAVED]
        # A failing disk may have refused the last save, so it is repeated.
        if partners != saved or shell.storage.disk.error:
            shell.storage.save_json(_SAVED, {"peers": partners})
            saved = partners
        before = phase
        phase = isolation.phase
        if phase is before:
            continue
        if phase is Phase.WAITING:
            learner.pause()
            report.paused = True
        elif before is Phase.WAITING and not context.requests.settle.asked.is_set():
            report.paused = False
            report.stepped_at = None  # Otherwise the learner would seem stuck.
            # If the core pauses it, the core resumes it.
            if not shell.node.read.progress().pauses_learner:
                learner.resume()
        shell.tell(context.status.summary(), is_essential=True)
        if phase is not Phase.TRAINING and shell.node.config.is_owner:
            _warn_owner(shell.node, isolation)


def has_lost_the_swarm(node: Node, isolation: Isolation, has_bootstrap_peer: bool) -> bool:
    """Returns whether the run may be continuing without this machine.

    If the owner's node and a single other one lose each other, only the other one pauses, and the
    owner's keeps training.
    """
    if node.read.heard() or node.condition not in (Condition.ISOLATED, Condition.TRAINING):
        return False
    return len(isolation.partners) > 1 if node.config.is_owner else not has_bootstrap_peer


def _warn_owner(node: Node, isolation: Isolation) -> None:
    """Warns that the owner's machine is cut off."""
    stops_in_s = isolation.stops_in_s
    logger.warning(
        "%s cannot be reached, and may have continued without this machine. %s until one answers; "
        "`p2pdiloco join` there serves their model, and `p2pdiloco resume` here trains alone",
        name_list(node.read.missing_partner_names() or ["the others"]),
        f"In {stops_in_s / 60:.0f} min training pauses" if stops_in_s else "Training is paused",
    )


def _update_isolation(isolation: Isolation, context: NodeParts, shell: NodeShell) -> None:
    """Tells `isolation` whether the swarm is in reach, and which members are present or have
    left."""
    read = shell.node.read
    network = context.network
    has_bootstrap_peer = not (network.problem or network.isolation_reason())
    has_relay = network.host and network.host.connected_relays()
    is_cut_off = not has_relay and has_lost_the_swarm(shell.node, isolation, has_bootstrap_peer)
    isolation.update(
        POLL_S,
        is_in_reach=not is_cut_off,
        present=list(read.ready_heartbeats()),
        departed={member.peer for member in read.members() if member.has_left},
    )


def _has_network() -> bool:
    """Returns whether any interface leads off this machine, or True if that is unknown.

    This blocks.
    """
    with suppress(OSError):
        return bool(local_interfaces())
    return True


def _load_partners(storage: NodeStorage) -> list[PeerId]:
    match storage.load_json(_SAVED):
        case {"peers": list(peers)}:
            return [PeerId(str(peer)) for peer in peers]
    return []
