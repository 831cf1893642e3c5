"""Pauses the learner of a member that is cut off, while its network goes on.

DIR/partners.json keeps the partners of `limits.isolation` over a restart.
"""

import asyncio
from contextlib import suppress

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import Condition
from p2pdiloco_bootstrap.libp2p.interfaces import local_interfaces
from p2pdiloco_daemon.learner.learner import Learner
from p2pdiloco_daemon.learner.report import LearnerReport
from p2pdiloco_daemon.limits.isolation import Isolation, Phase
from p2pdiloco_daemon.node.context import NodeContext
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.storage.node_storage import NodeStorage

LOOK_S = 1.0
PARTNERS_SAVED = 16
"""Any one of them makes a restarted node wait. All of a large swarm would change too often."""

_SAVED = "partners"


async def pause_while_cut_off(
    context: NodeContext, shell: NodeShell, learner: Learner, report: LearnerReport
) -> None:
    saved = await shell.storage.disk.run(_load_partners, shell.storage)
    isolation = context.status.isolation = Isolation(saved)
    context.control.on_resume = isolation.train_alone
    phase = isolation.phase
    while True:
        await asyncio.sleep(LOOK_S)
        if context.network.isolation_reason():
            context.status.has_network = await asyncio.to_thread(_has_network)
        _look(isolation, context, shell)
        partners = sorted(isolation.partners)[:PARTNERS_SAVED]
        if partners != saved or shell.storage.disk.error:  # which may have refused the last
            shell.storage.save_json(_SAVED, {"peers": partners})
            saved = partners
        before, phase = phase, isolation.phase
        if phase is before:
            continue
        if phase is Phase.WAITING:
            learner.pause()
            report.paused = True
        elif before is Phase.WAITING and not context.settle.asked.is_set():
            report.paused, report.stepped_at = False, None  # or it would seem stuck
            if not shell.node.state.pauses_learner:  # then the core resumes it
                learner.resume()
        shell.tell(context.status.summary())


def _look(isolation: Isolation, context: NodeContext, shell: NodeShell) -> None:
    state, network = shell.node.state, context.network
    members = state.membership
    is_cut_off = (
        shell.node.condition is Condition.ISOLATED
        and not members.recent_heartbeats(state.now, at_most=1)
        and (network.problem or network.isolation_reason())
        and not (network.host and network.host.connected_relays())
    )
    isolation.look(
        LOOK_S,
        is_in_reach=not is_cut_off,
        present=[member.peer for member, _ in members.ready(state.now)],
        departed={peer for peer, member in members.members.items() if member.left},
    )


def _has_network() -> bool:
    """Whether an interface leads off this machine; True if unknown. This blocks."""
    with suppress(OSError):
        return bool(local_interfaces())
    return True


def _load_partners(storage: NodeStorage) -> list[PeerId]:
    match storage.load_json(_SAVED):
        case {"peers": list(peers)}:
            return [PeerId(str(peer)) for peer in peers]
    return []
