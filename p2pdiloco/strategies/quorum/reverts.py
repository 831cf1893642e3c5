"""Decides when a fragment must be reverted, so that its lineage gives way to a lighter one.

A fragment is reverted in these cases:

- The owner has ordered a rollback, which outranks every lineage; see `OwnerRollback`.
- A member that is proven faulty has made one of its newest merges.
- Flagged members have usurped it, by making most of its recent merges among themselves.
- They have usurped the part of it that a lagging member lacks. That member will not follow, and
  holds the state from before.
- The bootstrap peer has sealed another model.
- This node is proven faulty, and all others have left its lineage.

The fragment then takes no part in rounds, and loads the first sound lineage that it finds on our
disk or at a peer.

Only the newest merges are judged. If some members cannot revert, the false merge soon leaves that
window and the heavier lineage wins again, so the swarm does not stay split. Merges from before the
owner's newest rollback are not judged at all.

A node that lags behind judges just the merges that it lacks. If we revert for a lagging member that
then serves no state, the fragment idles for `REVERT_S`, and we back off from that member.

`Reverts` and `OwnerRollback` watch our own lineage. The functions below them apply the same rules
to a donor's records. A record's `epoch` is the number of the rollback under which it was made.
"""

from collections.abc import Callable, Sequence

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events, rollback
from p2pdiloco.protocol.actions import DropContribution
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.events import RecordsFetched
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning.learner import hand_over
from p2pdiloco.protocol.register import Revert, RevertCause
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH, Chain, Record, describe
from p2pdiloco.protocol.signed.orders import Order, Target, targets_of
from p2pdiloco.protocol.state import BAN_MAX_S
from p2pdiloco.protocol.trust.verdicts import proof_against
from p2pdiloco.protocol.wire import Heartbeat, head_of
from p2pdiloco.strategies.quorum import contributor
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState

REVERT_S = 20.0
"""How long a revert looks for a sound lineage, before the fragment stays as it is."""
USURPED_WINDOW = 64
"""The number of newest merges from which we judge whether a lineage is usurped."""

GOING_BACK = "the owner has ordered a rollback"


class Reverts:
    """Calls `revert` for each fragment whose lineage must give way."""

    def __init__(self, node: QuorumState, revert: Callable[[QuorumRegister, Revert], None]) -> None:
        self.node = node
        self._revert = revert
        self._unreviewed: dict[int, QuorumRegister] = {}
        self._usurped: set[int] = set()
        """The fragments that were reverted because they were usurped, and that still are."""
        self._returns = [Backoff(2 * REVERT_S, BAN_MAX_S) for _ in node.registers]
        """For each fragment, the members to whose head it has lately tried to return."""

    def review_all(self) -> None:
        """Marks every fragment's newest merges to be judged, once no catch-up is changing them."""
        self._unreviewed = dict(enumerate(self.node.registers))

    def resume(self) -> None:
        """Continues a revert that a restart has interrupted.

        Any proof leads to a review, since the false record may have been refused and be in no
        lineage.
        """
        if self.node.proofs:
            self.review_all()

    def poll(self, beats: bool) -> None:
        """Begins the reverts that are needed, and ends those that have timed out."""
        node = self.node
        for register in [r for r in self._unreviewed.values() if not r.catch_up]:
            del self._unreviewed[register.index]
            version = first_false(node, register.chain.records) if register.chain else None
            if version and not node.end.sealed_by:
                self.begin(register, version, f"a faulty member made v{version}")
        if not beats:
            return
        for register in node.registers:
            if register.chain and not register.catch_up:
                self._check_timeout(register)
                self._check_usurped(register, register.chain)
                self._check_lagging(register, register.chain)
                self._check_abandoned(register, register.chain)

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Reverts our lineages where they outweigh the model that the bootstrap peer has sealed."""
        node = self.node
        if sender != node.end.sealed_by:
            return
        for register, head in zip(node.registers, heartbeat.heads, strict=True):
            is_heavier = register.chain and register.chain.weight > head.weight
            if is_heavier and not (register.catch_up or register.revert):
                why = "the run has ended with another model"
                self.begin(register, 1, why, RevertCause.FINAL_MODEL)

    def begin(
        self,
        register: QuorumRegister,
        version: int,
        why: str,
        cause: RevertCause = RevertCause.UNSOUND,
    ) -> None:
        """Begins to undo the fragment's merges from `version` on."""
        node = self.node
        node.note(f"fragment {register.index} is being reverted to an earlier version: {why}")
        deadline = node.now + REVERT_S * node.membership.slowness
        self._revert(register, Revert(version, why, deadline, cause))

    def _check_timeout(self, register: QuorumRegister) -> None:
        """Ends a revert that has timed out. The state is then reloaded like a damaged one."""
        node = self.node
        revert = register.revert
        if revert is None or revert.deadline is None:
            return
        if any(r.catch_up and r.revert for r in node.registers):
            revert.deadline = max(revert.deadline, node.now + REVERT_S)  # It waits for its turn.
        if node.now > revert.deadline:
            register.revert = None
            node.note(f"fragment {register.index} stays as it is: nobody has an earlier state")

    def _check_usurped(self, register: QuorumRegister, chain: Chain) -> None:
        if self.node.end.sealed_by or not is_usurped(self.node, chain.records):
            self._usurped.discard(register.index)
        elif register.index not in self._usurped and not register.revert:
            self._usurped.add(register.index)
            self.begin(register, chain.version + 1, "faulty members made most of it alone")

    def _check_lagging(self, register: QuorumRegister, chain: Chain) -> None:
        """Returns to the head of a lagging member, if our lineage is usurped from there on.

        Otherwise the two could not merge with each other. Going back further than `USURPED_WINDOW`
        would lose too much, so such a member must wait until honest merges prevail again.
        """
        node = self.node
        if register.revert or node.end.sealed_by or not node.faulty:
            return
        returns = self._returns[register.index]
        for member, heartbeat in node.membership.recent_heartbeats(node.now):
            head = heartbeat.heads[register.index]
            is_near = chain.version - head.version <= USURPED_WINDOW
            lags = is_near and chain.digest_at(head.version) == head.digest
            lagger = node.keyring.member_of(member.peer)
            if not lags or member.peer in node.faulty or not returns.over(lagger, node.now):
                continue
            if is_usurped(node, [r for r in chain.records if r.version > head.version]):
                returns.begin(lagger, node.now)
                why = f"faulty members made most of it alone after v{head.version}"
                self.begin(register, head.version + 1, why, RevertCause.USURPED)
                return

    def _check_abandoned(self, register: QuorumRegister, chain: Chain) -> None:
        """Reverts the lineage of a node that is proven faulty, if all others are on lighter forks.

        The others will never follow this node, and a single honest member could never outweigh its
        witnessed merges.
        """
        node = self.node
        if register.revert or node.end.sealed_by or not proof_against(node, node.me):
            return
        heard = node.membership.recent_heartbeats(node.now)
        heads = [h.heads[register.index] for member, h in heard if member.peer not in node.faulty]
        forks = [h for h in heads if h.version > 0 and chain.digest_at(h.version) != h.digest]
        if heads and forks == heads and max(head.weight for head in heads) < chain.weight:
            why = "the others have left this lineage"
            self.begin(register, chain.version, why, RevertCause.ABANDONED)


class OwnerRollback:
    """Carries out the owner's rollback, by calling `revert` for each fragment that does not obey.

    The order names a target record for each fragment. To obey it, a head must be that record, or
    have been made in the order's epoch. Any other head is reverted until one that obeys has
    replaced it, however long that takes. All this follows from the order and the chain alone, so
    nothing else needs saving for a restart.

    The learner receives all fragments together, once they all obey. Until then the node takes no
    part in rounds, because what its learner trains on a half-restored model must not be merged.
    """

    def __init__(self, node: QuorumState, revert: Callable[[QuorumRegister, Revert], None]) -> None:
        self.node = node
        self._revert = revert
        self._order = rollback.newest(node)
        self._stale: set[int] = set()
        """The fragments that have not been reverted since the order arrived.

        Even a fragment that is at its target is reverted, so that the learner's values and the
        error buffer start afresh.
        """

    def follow(self) -> None:
        """Reverts the fragments that do not obey, and restores the learner once they all do."""
        node = self.node
        order = rollback.newest(node)
        if order is None:
            return
        if order is not self._order:
            self._take(order)
        was_rolling_back = bool(node.rolling_back)
        for register in node.registers:
            if register.chain and not register.catch_up:
                self._review(register)
        if was_rolling_back and not node.rolling_back:
            node.note(f"this node has gone back to the version in the owner's order {order.number}")
            for register in node.registers:
                if register.chain and not register.catch_up:
                    hand_over(node, register)

    def _take(self, order: Order) -> None:
        """Starts on a new rollback, and withdraws our offers to open rounds."""
        node = self.node
        self._order = order
        self._stale = {r.index for r in node.registers if r.chain or r.catch_up}
        node.rolling_back = set(self._stale)
        node.end.forget_agreement()
        for register in node.registers:
            if register.offer:
                node.do(DropContribution(register.index))
                failed = events.ContributionFailed(register.offer.round, GOING_BACK)
                contributor.failed(node, failed)

    def _review(self, register: QuorumRegister) -> None:
        """Reverts the fragment if it has to go back, or notes that it has arrived."""
        node = self.node
        p = register.index
        is_reverting = register.revert is not None and register.revert.cause is RevertCause.ORDERED
        if p in self._stale or not (is_reverting or _obeys(node, register)):
            self._stale.discard(p)
            node.rolling_back.add(p)
            node.note(f"fragment {p} goes back to v{_target(node, p).version}: {GOING_BACK}")
            self._revert(register, Revert(1, GOING_BACK, deadline=None, cause=RevertCause.ORDERED))
        elif not is_reverting:
            node.rolling_back.discard(p)


def first_false(node: QuorumState, records: Sequence[Record]) -> int | None:
    """Returns the first of the newest versions that a member which is proven faulty has made.

    One false merge discredits that member's other recent merges, whose inputs it could withhold.
    """
    newest = _since_order(node, records[-REVERT_DEPTH:])
    return next((r.version for r in newest if proof_against(node, r.synchronizer)), None)


def is_usurped(node: QuorumState, records: Sequence[Record]) -> bool:
    """Returns whether flagged members have merged most of the recent tokens among themselves.

    Such a branch reaches the swarm through a newcomer that followed it before hearing the others.
    """
    recent = _since_order(node, records[-USURPED_WINDOW:]) if node.faulty else ()
    by_flagged = [r for r in recent if all(part.peer in node.faulty for part in r.contributors)]
    is_most = 2 * sum(r.tokens for r in by_flagged) > sum(r.tokens for r in recent)
    return is_most and len(by_flagged) >= REVERT_DEPTH


def sound_part(
    node: QuorumState, register: QuorumRegister, page: RecordsFetched
) -> tuple[Record, ...] | None:
    """Returns a donor's records up to the first discredited one, or None if they are of no use.

    A merge is discredited if its synchronizer is proven faulty. Unless it is the very merge that
    was proven false, it is still accepted in two cases:

    - The donor has no snapshot before it. Otherwise an old merge by the same member would keep
      everybody from undoing the merge that is proven false.
    - The merge is at least `REVERT_DEPTH` versions before our own head. We cannot wait for it to
      grow that old in the donor's lineage, which may never grow, as at the bootstrap peer.
    """
    chain = register.chain
    revert = register.revert
    records = page.records
    is_abandoned = revert is not None and revert.cause is RevertCause.ABANDONED
    if page.peer in node.faulty and (page.peer != node.me or is_abandoned):
        return None
    if not node.faulty or chain is None:
        return records
    if proof_against(node, node.me) and (is_abandoned or not revert):
        return records  # A node that is proven faulty follows the others.
    # A revert either looks for another lineage, or undoes as much of ours as it can.
    seeks_another = revert and revert.version > chain.version
    if is_usurped(node, records) and (seeks_another or not is_usurped(node, chain.records)):
        return None
    if revert and revert.cause is RevertCause.USURPED and not _is_way_back(node, revert, records):
        return None
    accepted_until = min((snapshot.version for snapshot in page.snapshots), default=0)
    if revert:
        judged = [r for r in records if r.version >= revert.version]
    else:
        judged = [r for r in records[-REVERT_DEPTH:] if chain.digest_at(r.version) != r.digest]
        accepted_until = max(accepted_until, chain.version - REVERT_DEPTH)
    for record in _since_order(node, judged):
        proof = proof_against(node, record.synchronizer)
        if proof and (record.version > accepted_until or record == proof):
            sound = records[: record.version - records[0].version]
            return sound if sound or record.version == 1 else None
    return records


def ordered_part(
    node: QuorumState, fragment: int, records: tuple[Record, ...]
) -> tuple[Record, ...] | None:
    """Returns the part of a donor's records that obeys the owner's rollback, or None if none does.

    Records of an earlier epoch are cut off after the target, which they must contain.
    """
    if rollback.newest(node) is None:
        return None if records and records[-1].epoch else records
    target = _target(node, fragment)
    if records and records[-1].epoch == rollback.epoch(node):
        return None if _passes_by(records, target) else records
    until = tuple(record for record in records if record.version <= target.version)
    return until if until and until[-1].digest == target.digest else None


def check_epoch(node: QuorumState, parent: Record | None, record: Record) -> None:
    """Raises PeerError unless the record's epoch follows from its parent and the owner's orders.

    A record must keep its parent's epoch, or begin the epoch of a rollback whose target is its
    parent. If that order has not reached us yet, the record is not judged here, and is not
    followed.
    """
    if parent and parent.epoch > record.epoch:
        raise PeerError(f"{describe(record)} goes back behind a rollback")
    orders = node.orders.orders if record.epoch else ()
    numbered = [order for order in orders if order.number == record.epoch]
    if not numbered:
        return
    # The slice takes this fragment's target, or nothing if the order has none for it.
    targets = [t for order in numbered for t in targets_of(order)[record.fragment :][:1]]
    if parent and parent.epoch < record.epoch:
        is_backed = (parent.version, parent.digest) in targets
    else:
        is_backed = any(not _passes_by([record], t) and t.version < record.version for t in targets)
    if not is_backed:
        raise PeerError(f"{describe(record)} does not descend from a state that the owner named")


def _is_way_back(node: QuorumState, revert: Revert, records: Sequence[Record]) -> bool:
    """Returns whether the records keep all versions before the revert's, and are sound after it."""
    version = records[-1].version if records else 0
    rest = [record for record in records if record.version >= revert.version]
    return version >= revert.version - 1 and not is_usurped(node, rest)


def _since_order(node: QuorumState, records: Sequence[Record]) -> Sequence[Record]:
    """Returns the records that were made since the owner's newest rollback."""
    return [record for record in records if record.epoch == rollback.epoch(node)]


def _obeys(node: QuorumState, register: QuorumRegister) -> bool:
    chain = register.chain
    target = _target(node, register.index)
    assert chain
    is_elsewhere = chain.digest_at(target.version) not in (None, target.digest)
    return rollback.allows(node, register.index, head_of(chain)) and not is_elsewhere


def _passes_by(records: Sequence[Record], target: Target) -> bool:
    """Returns whether the records show their lineage to differ from the target."""
    return any(r.version == target.version + 1 and r.parent != target.digest for r in records)


def _target(node: QuorumState, fragment: int) -> Target:
    return targets_of(rollback.newest(node))[fragment]
