"""The dispatcher's view of the core: the election and the membership.

In an RL run the model is one fragment, so a step is a version of it: whoever makes the next version
dispatches the rollouts for it.
"""

from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco.tasks.rl.dispatch.share_assignment import ShareRecipient
from p2pdiloco.views import MemberView
from p2pdiloco_daemon.training.shell.node_shell import NodeShell


class SwarmView:
    """Answers the dispatcher's questions about the core, and posts events to the core."""

    def __init__(self, shell: NodeShell) -> None:
        self._shell = shell
        self._read = shell.node.read

    @property
    def me(self) -> PeerId:
        return self._shell.node.config.me

    @property
    def version(self) -> int:
        """Our version of the model, or a negative number without one."""
        return self._read.fragment(0).version

    @property
    def head(self) -> str | None:
        """The digest of our state, or None without one."""
        chain = self._read.fragment(0).chain
        return chain.digest if chain else None

    @property
    def dispatcher(self) -> PeerId | None:
        """The node that is elected to make the next version.

        It is None if that node is on another lineage, or if nobody trains.
        """
        chain = self._read.fragment(0).chain
        if not chain or self._read.progress().pauses_learner:
            return None
        peer, _, _ = self._read.terms()[0]
        return peer if peer and _may_share_lineage(self._read.member(peer), chain) else None

    @property
    def step_s(self) -> float:
        """The time that the last step's rollouts and learning took, or 0 if that is unknown."""
        return self._read.rounds().work_s

    def may_dispatch(self, peer: PeerId) -> bool:
        """Returns whether the peer is the elected one, or would be for a node whose election is
        slightly ahead of ours or behind it."""
        chain = self._read.fragment(0).chain
        if not (chain and _may_share_lineage(self._read.member(peer), chain)):
            return False
        return self._read.may_synchronize(peer, fragment=0)

    def workers(self) -> list[PeerId]:
        """Returns the live members that may be given turns, this node first."""
        chain = self._read.fragment(0).chain
        usable = (each for each in self._read.members() if each.is_alive and each.is_trusted)
        return [self.me, *sorted(each.peer for each in usable if _may_share_lineage(each, chain))]

    def learners(self) -> dict[PeerId, ShareRecipient]:
        """Returns the live members that can contribute to the next version."""
        model = self._read.fragment(0)
        ready = self._read.ready_heartbeats()
        learners = {
            member.peer: ShareRecipient(
                heartbeat.incarnation,
                heartbeat.local_steps[0] if heartbeat.heads[0].version == model.version else 0,
                heartbeat.step_s > 0,
                heartbeat.learning_speed,
                heartbeat.is_behind,
            )
            for member, heartbeat in self._read.heard()
            if member.peer in ready and member.is_trusted
            if _may_share_lineage(member, model.chain)
        }
        own = self._read.training()
        if own.is_ready and not self._read.progress().pauses_learner:
            incarnation = self._shell.node.config.incarnation
            learners[self.me] = ShareRecipient(
                incarnation,
                model.steps_on_version,
                own.step_s > 0,
                own.learning_speed,
                own.is_behind,
            )
        return learners

    def blame(self, peer: PeerId, reason: str) -> None:
        """Reports invalid data. The core avoids the peer for a while and elects another."""
        self._shell.post(events.WrongBytes(peer, reason))

    def skip_synchronizer(self, reason: str) -> None:
        """Makes the core elect the next dispatcher."""
        self._shell.post(events.DispatcherIdle(reason))

    def expect_shares(self, version: int, seconds: float) -> None:
        """Tells the core for how long the step's round may wait for stragglers."""
        self._shell.post(events.SharesDealt(version, seconds))

    def step_aside(self, reason: str, seconds: float) -> None:
        """Makes the core neither dispatch nor learn for this long."""
        self._shell.post(events.CodeFailed(reason, seconds))

    def note(self, text: str) -> None:
        """Shows a message among the node's events."""
        self._shell.tell(text)


def _may_share_lineage(member: MemberView | None, chain: Chain | None) -> bool:
    """Returns False if the member has a different state at our version.

    Its turns would then be those of another policy.
    """
    head = member.heartbeat.heads[0] if member and member.heartbeat else None
    if head is None or chain is None or head.version != chain.version:
        return True
    return head.digest == chain.digest
