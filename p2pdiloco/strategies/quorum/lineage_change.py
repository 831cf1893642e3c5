"""Makes a change of lineage atomic, although the fragments arrive one by one.

Each fragment loads an older snapshot and replays the other lineage's merges, which can take
minutes. Until all fragments have arrived, the node reports the progress of its old model, and keeps
that model as its fallback for an export or a restart.

If the donors go away, a node that is still training continues from what it has, because training
repairs a mix of lineages. A node at the end of the run cannot do that, so it reverts to its old
model.
"""

from collections.abc import Callable

from p2pdiloco.protocol import events, rollback
from p2pdiloco.protocol.actions import DropFallback, KeepFallback
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.register import PendingCatchUp, RevertCause
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.state_fetcher import better_heads
from p2pdiloco.protocol.state_parts import LineageChange
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState

DONOR_S = 60.0
"""A node at the run's end waits this long for somebody to offer the rest of the new lineage."""
GIVEN_UP = "nobody offers the rest of the other model"


class SharedFallback:
    """Keeps one fallback for as long as a trial or a change of lineage holds it.

    While a fallback exists, an export and a restart read that whole earlier model in place of the
    current fragments. A second holder shares the first one's fallback, because the current
    fragments may by then be unchecked, or a mix of two lineages.
    """

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._holders: set[object] = set()
        self._num_unanswered = 0
        self.digests: tuple[str, ...] = ()
        """The digests of the heads of the model that is kept."""
        self.failure = ""
        """Why the model could not be kept, or "" if nothing has failed."""

    @property
    def is_pending(self) -> bool:
        """Whether the shell has yet to say if it could keep the model."""
        return self._num_unanswered > 0

    @property
    def is_kept(self) -> bool:
        return bool(self._holders) and not (self.is_pending or self.failure)

    def hold(self, holder: object) -> None:
        """Adds a holder. The current model is kept, unless there is a fallback already."""
        if self.failure or not self._holders:
            self.digests = tuple(head.digest for head in self._node.heads)
            self.failure = ""
            self._num_unanswered += 1
            self._node.do(KeepFallback())
        self._holders.add(holder)

    def release(self, holder: object) -> None:
        """Removes a holder, and drops the fallback if that was the last one."""
        if self._holders == {holder}:
            self._node.do(DropFallback())
        self._holders.discard(holder)

    def answered(self, event: events.FallbackKept) -> None:
        self._num_unanswered -= 1
        if not self.is_pending:
            self.failure = event.failure


class LineageChanges:
    """Maintains `node.change`.

    The callback `revert` undoes a fragment's merges from a version on.
    """

    def __init__(
        self,
        node: QuorumState,
        fallback: SharedFallback,
        revert: Callable[[QuorumRegister, int, str, RevertCause], None],
    ) -> None:
        self._node = node
        self._fallback = fallback
        self._revert = revert

    def before_catch_up(self, register: QuorumRegister, pending: PendingCatchUp) -> None:
        """Begins or extends a change, if this catch-up takes the fragment off its head."""
        node = self._node
        has_model = all(each.chain for each in node.registers)
        if not (has_model and register.chain and _leaves_head(register.chain, pending)):
            return
        if node.change is None:
            tokens = min(head.tokens_total for head in node.heads)
            epoch = None if node.rolling_back else rollback.epoch(node)
            node.change = LineageChange(tokens_before=tokens, epoch=epoch, active_at=node.now)
            if node.config.is_robust:  # In other runs, the ledger cannot go back at a restart.
                self._fallback.hold(self)
        node.change.has_arrived[register.index] = False
        if pending.source != node.me:
            node.change.donor = pending.source
            node.change.is_given_up = False

    def reached(self, register: QuorumRegister) -> None:
        """Notes that a catch-up has reached its target."""
        if self._node.change:
            self._node.change.has_arrived[register.index] = True

    def records_fetched(self, register: QuorumRegister, donor: PeerId) -> None:
        """Notes that the donor of the change has sent its records of this fragment."""
        change = self._node.change
        if change and donor == change.donor:
            change.judged.add(register.index)

    def poll(self) -> None:
        """Ends the change once the model is whole, or gives it up."""
        node = self._node
        change = node.change
        if change is None:
            return
        lacking = (r for r in node.registers if not change.has_arrived.get(r.index))
        if any(r.catch_up or r.revert or better_heads(node, r) for r in lacking):
            change.active_at = node.now
        elif not (self._needs_whole_model(change) and self._is_partial(change)):
            self._end()
        elif self._may_still_complete():
            change.active_at = node.now
        elif node.now > change.active_at + DONOR_S * node.membership.slowness:
            self._give_up(change)

    def _needs_whole_model(self, change: LineageChange) -> bool:
        """Returns whether the node must not keep a mix of lineages, as it will train no more.

        That also requires that no rollback by the owner has ruled the old model out.
        """
        node = self._node
        return node.is_ending and change.epoch == rollback.epoch(node) and not change.is_given_up

    def _may_still_complete(self) -> bool:
        node = self._node
        is_moving = any(r.catch_up or r.revert for r in node.registers)
        return is_moving or bool(node.trial.fragments or node.end.sealed_by)

    def _is_partial(self, change: LineageChange) -> bool:
        """Returns whether a replay has broken off, or the donor has more fragments for us."""
        node = self._node
        if not all(change.has_arrived.values()):
            return True
        # The membership never lists this node, so without a sealer or a donor this finds nobody.
        donor = node.membership.members.get(node.end.sealed_by or change.donor or node.me)
        if donor is None or donor.heartbeat is None:
            return False
        if donor.heartbeat.is_sealed and donor.peer == node.config.bootstrap_peer:
            return donor.heartbeat.heads != node.heads
        heads = zip(node.registers, donor.heartbeat.heads, strict=True)
        better = {register.index for register, head in heads if register.gains_from_head(head)}
        if node.is_alive(donor.peer):  # If we have its records and fetch nothing, we refused them.
            better -= change.judged | change.has_arrived.keys()
        return bool(better)

    def _end(self) -> None:
        self._node.change = None
        self._fallback.release(self)

    def _give_up(self, change: LineageChange) -> None:
        """Reverts the fragments that have moved to the old model, if that was kept."""
        node = self._node
        if not self._fallback.is_kept:
            node.note(f"{GIVEN_UP}, and this node could not keep its old one")
            self._end()
            return
        change.is_given_up = True
        for register, digest in zip(node.registers, self._fallback.digests, strict=True):
            if register.chain and register.chain.digest != digest:
                change.has_arrived[register.index] = False
                self._revert(register, 1, GIVEN_UP, RevertCause.FINAL_MODEL)


def _leaves_head(chain: Chain, pending: PendingCatchUp) -> bool:
    """Returns whether the catch-up passes through a state that does not descend from our head."""
    snapshot = pending.action.snapshot
    if snapshot is None:
        return False
    if snapshot.version <= chain.version:
        return True
    common = chain.common_version(pending.lineage)
    if common is None:
        # The records are too far ahead to tell, but witnessed merges are seldom lost.
        return chain.head is not None and not chain.head.witnesses
    return common < chain.version
