"""The dispatcher's view of the core: the election and the membership.

In an RL run the model is one fragment, so a step is a version of it: whoever makes the next version
dispatches the rollouts for it.
"""

from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import Member
from p2pdiloco.strategies.quorum.state import NUM_DEPUTIES, QuorumState
from p2pdiloco.tasks.rl.dispatch.share_assignment import ShareRecipient
from p2pdiloco_daemon.shell.node_shell import NodeShell


class SwarmView:
    """Answers the dispatcher's questions about the core's state, and posts events to the core."""

    def __init__(self, shell: NodeShell) -> None:
        assert isinstance(shell.node.state, QuorumState)
        self._shell = shell
        self._state = shell.node.state
        self._register = shell.node.state.registers[0]

    @property
    def me(self) -> PeerId:
        return self._state.me

    @property
    def version(self) -> int:
        """Our version of the model, or a negative number without one."""
        return self._register.version

    @property
    def head(self) -> str | None:
        """The digest of our state, or None without one."""
        return self._register.chain.digest if self._register.chain else None

    @property
    def dispatcher(self) -> PeerId | None:
        """The dispatcher for our version, unless it is on another lineage or nobody trains."""
        if not self._register.chain or self._state.pauses_learner:
            return None
        peer = self._state.synchronizer_of(self._register)[0]
        member = self._state.membership.members.get(peer) if peer else None
        return peer if member is None or self._may_share_lineage(member) else None

    def may_dispatch(self, peer: PeerId) -> bool:
        """Returns whether the peer is elected in our current attempt, or in a nearby one.

        Members that timed out at different moments disagree about the attempt. A share from any of
        these dispatchers is acceptable, since it is verified.
        """
        state = self._state
        register = self._register
        elected, term, attempt = state.synchronizer_of(register)
        member = state.membership.members.get(peer)
        if not register.chain or (member and not self._may_share_lineage(member)):
            return False
        if state.stands_aside:
            return False
        near = range(max(0, attempt - NUM_DEPUTIES), attempt + NUM_DEPUTIES + 1)
        drawn = (state.drawing(register.index, term, each).first for each in near)
        return peer == elected or peer in drawn

    def workers(self) -> list[PeerId]:
        """Returns the live members that may be given turns, this node first."""
        state = self._state
        alive = state.membership.alive(state.now)
        others = (member.peer for member in alive if self._may_share_lineage(member))
        return [state.me, *filter(state.cooled_down, others)]

    def learners(self) -> dict[PeerId, ShareRecipient]:
        """Returns the live members that can contribute to the next version."""
        state = self._state
        version = self.version
        learners = {
            member.peer: ShareRecipient(
                heartbeat.incarnation,
                heartbeat.local_steps[0] if heartbeat.heads[0].version == version else 0,
                heartbeat.step_s > 0,
            )
            for member, heartbeat in state.membership.ready(state.now)
            if state.cooled_down(member.peer) and self._may_share_lineage(member)
        }
        if state.ready and not state.pauses_learner:
            steps = state.local_steps(self._register)
            learners[state.me] = ShareRecipient(state.config.incarnation, steps, state.step_s > 0)
        return learners

    def _may_share_lineage(self, member: Member) -> bool:
        """Returns False if the member has a different state at our version.

        Even its honest turns would then fail our checks.
        """
        head = member.heartbeat.heads[0] if member.heartbeat else None
        chain = self._register.chain
        if head is None or chain is None or head.version != chain.version:
            return True
        return head.digest == chain.digest

    def blame(self, peer: PeerId, reason: str) -> None:
        """Reports invalid data. The core avoids the peer for a while and elects another."""
        self._shell.post(events.WrongBytes(peer, reason))

    def skip_synchronizer(self, reason: str) -> None:
        """Makes the core elect the next dispatcher."""
        self._shell.post(events.DispatcherIdle(reason))

    def step_aside(self, reason: str) -> None:
        """Makes the core neither dispatch nor learn for `ASIDE_S`."""
        self._shell.post(events.CodeFailed(reason))

    def note(self, text: str) -> None:
        """Shows a message among the node's events."""
        self._shell.tell(text)
