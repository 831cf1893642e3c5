"""The follower role, which learns of newer versions of a fragment and catches up with them.

Catching up loads a snapshot if necessary, and then applies merges up to a donor's head. The same
mechanism applies the next merge in normal operation, and serves a node that joins, that has slept,
that was on the losing side of a partition, or whose replica has diverged.

The usual case is short: a merge record is announced (`committed`), the shell downloads and applies
its merge, and the learner gets the result (`state_reached`). In any other case we first ask a donor
for its lineage (`records_fetched`). A *donor* is any peer that holds the fragment, or our own disk.
It answers with a *page* of its newest records, and lists its snapshots. `offers.judge` decides
which of those records we may follow, and those are called *admitted*.

If a merge leads us to another state than its record names, we distrust our own state and reload it.
If that happens again after the reload, we no longer follow the record.
"""

from collections.abc import Sequence
from dataclasses import replace

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.planning.adaptive import UPLINK_ASSUMED, UPLINK_MIN
from p2pdiloco.protocol import events, rollback
from p2pdiloco.protocol.actions import CatchUp
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning.learner import hand_over
from p2pdiloco.protocol.ledger import BRANCH
from p2pdiloco.protocol.register import PendingCatchUp, Revert
from p2pdiloco.protocol.signed.lineage import (
    RECORDS_KEPT,
    Chain,
    Record,
    Verdict,
    check_groups,
    check_links,
    check_record,
)
from p2pdiloco.protocol.state_fetcher import DONORS_MAX, StateFetcher, may_ask
from p2pdiloco.protocol.trust import verdicts
from p2pdiloco.protocol.trust.verdicts import proof_against
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco.strategies.quorum import contributor, election, offers, spreading, unwitnessed_work
from p2pdiloco.strategies.quorum.auditor import Auditor, accusation_of, check_new
from p2pdiloco.strategies.quorum.lineage_change import LineageChanges, SharedFallback
from p2pdiloco.strategies.quorum.model_check import ModelCheck
from p2pdiloco.strategies.quorum.records import line_of, remember
from p2pdiloco.strategies.quorum.reverts import OwnerRollback, Reverts
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.synchronizer import Synchronizer
from p2pdiloco.strategies.quorum.transfer import adopted_chain, plan_catch_up

NEWS_S = 1.0
"""A node waits this long for an announced record before it asks for it."""
MAKER_NEWS_S = 8.0
"""Replaces `NEWS_S` if the news came from the synchronizer, which should serve only a few."""
STREAM_COPIES = 4
"""A stream gets at least the time in which its synchronizer could upload this many copies."""
AUDITED_LAG = 3
"""When a node replays several merges, it may audit this many of the newest."""


class Follower(StateFetcher):
    """Keeps this node's fragments up to date, and owns the parts that check other nodes' merges."""

    node: QuorumState

    def __init__(self, node: QuorumState, synchronizer: Synchronizer):
        super().__init__(node)
        self.synchronizer = synchronizer
        self.reverts = Reverts(node, self._revert)
        self.owner_rollback = OwnerRollback(node, self._revert)
        self.auditor = Auditor(node, self.reverts.review_all)
        self.fallback = SharedFallback(node)
        self.changes = LineageChanges(node, self.fallback, self.reverts.begin)
        self.check = ModelCheck(node, self.fallback, self.reverts.begin, self.ask)

    def _revert(self, register: QuorumRegister, revert: Revert) -> None:
        """Stops using the fragment's state, and looks for one that may replace it."""
        register.revert = revert
        self._mark_corrupt(register)
        register.asked = None
        # We ask the rival on trial, or the peer that sealed the final model, or else our own disk.
        self.ask(register, self.check.rivals.on_trial or self.node.end.sealed_by or self.node.me)

    # ---------------------------------------------------------------- learning of newer versions

    def committed(self, sender: PeerId, record: Record, is_streamed: bool = False) -> None:
        """Handles an announced record.

        The next merge is applied at once. For any other heavier record, we ask for its lineage.
        """
        node = self.node
        register = node.registers[record.fragment]
        if register.chain and register.chain.judge(record) is Verdict.KNOWN:
            return  # Gossip brings each record several times, and we check its signature only once.
        if node.config.is_robust and record.epoch != rollback.epoch(node):
            return  # One of us lacks a rollback order, which the next heartbeat will reveal.
        # Each of these three checks raises PeerError for an invalid record.
        check_record(record, node.config.run_id, node.signer)
        check_groups(record, node.signer)
        check_new(self.auditor, register.chain, [record])
        is_false = record.digest == register.disbelieved or proof_against(node, record.synchronizer)
        if is_false or not may_ask(node, sender):
            node.refuse("a record that is discredited, or from a peer in backoff")
            return
        if register.chain is None:
            self.ask(register, sender)
            return
        verdict = register.chain.judge(record)
        match verdict:
            case Verdict.KNOWN:
                return
            case Verdict.EXTENDS if not register.is_corrupt:
                self._extend(register, sender, record, is_streamed)
            case Verdict.LIGHTER:
                node.refuse("a record of an older version or a lighter lineage")
                node.tell_head(sender, register)
            case Verdict.AHEAD | Verdict.HEAVIER | Verdict.EXTENDS:
                self.ask(register, sender)

    def _extend(
        self, register: QuorumRegister, sender: PeerId, record: Record, is_streamed: bool
    ) -> None:
        """Begins to apply a record that follows our head, if we may follow it."""
        chain = register.chain
        assert chain
        if register.catch_up:
            return
        if record.tokens_total != chain.tokens_total + record.tokens:
            raise PeerError(f"tokens_total of {record.version} does not add up")
        # The record is judged as if its sender had offered it as a lineage.
        page = events.RecordsFetched(sender, register.index, (record,), ())
        if self._admitted(register, page) != page.records:
            return
        self.synchronizer.give_up(register, f"{short_id(record.synchronizer)} committed it first")
        # A fragment that is waiting for records already counts towards the limit on downloads.
        if register.busy or not self._is_full():
            stream_s = self._stream_s(sender, record) if is_streamed else 0.0
            self._start_catch_up(register, None, (record,), sender, stream_s=stream_s)

    def _stream_s(self, parent: PeerId, record: Record) -> float:
        """Returns how long a stream may take, or 0 to download the merge in the normal way.

        The time is generous, because a download after a timeout would start from the beginning.
        """
        node = self.node
        if spreading.has_failed_lately(node, parent):
            return 0.0
        root_uplink = max(UPLINK_MIN, node.uplink_of(record.synchronizer) or UPLINK_ASSUMED)
        copies_s = STREAM_COPIES * record.payload_bytes / root_uplink
        return self.synchronizer.timing.stall_timeout_s() / 2 + copies_s

    def stream_failed(self, parent: PeerId) -> None:
        """Avoids the parent's streams for a while.

        It is not banned, as its own parent may be at fault.
        """
        node = self.node
        if not spreading.has_failed_lately(node, parent):
            node.failed_spreaders.begin(node.keyring.member_of(parent), node.now)

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Asks the sender for each lineage in its heartbeat that would be better than ours."""
        self.auditor.heartbeat(sender, heartbeat)
        self.reverts.heartbeat(sender, heartbeat)
        self.check.heartbeat(sender, heartbeat)
        for register, head in zip(self.node.registers, heartbeat.heads, strict=True):
            is_better = register.gains_from_head(head)
            if not (is_better and rollback.allows(self.node, register.index, head)):
                continue
            if self.check.defers(register, head):
                continue
            register.newest_seen = max(register.newest_seen, head.version)
            if not self._will_be_told(register, sender, head.version):
                self.ask(register, sender)

    def _will_be_told(self, register: QuorumRegister, sender: PeerId, version: int) -> bool:
        """Returns whether to wait for the next record, so that few ask the synchronizer for it.

        The first heartbeat that announces the version starts the wait.
        """
        node = self.node
        is_genesis = version == 0  # It has no record.
        if version != register.version + 1 or is_genesis:
            return False
        if register.news_of != version:
            register.news_of = version
            register.news_at = node.now
        is_its_maker = sender == node.elections.next_term(register).synchronizer
        sync_s = node.plan.sync_s if node.plan else 0.0
        # Where the plan knows how long a merge takes, that replaces the fixed wait.
        maker_s = NEWS_S + sync_s if sync_s else MAKER_NEWS_S
        return node.now < register.news_at + (maker_s if is_its_maker else NEWS_S)

    # ---------------------------------------------------------------- asking and planning

    def records_fetched(self, event: events.RecordsFetched) -> None:
        """Checks a donor's records, and begins a catch-up towards those that we may follow."""
        node = self.node
        register = node.registers[event.fragment]
        if register.asked != event.peer:
            return
        register.asked = None
        if register.catch_up:
            return
        try:
            check_links(
                event.records,
                register.index,
                lambda record: check_record(record, node.config.run_id, node.signer),
            )
            check_new(self.auditor, register.chain, event.records)
        except PeerError as error:
            node.refuse(str(error), event.peer)
            return
        if self._forked(register, event.records) or self._lacks_snapshot(register, event):
            self._fetch(register, event.peer, max(0, register.version - RECORDS_KEPT))
            return
        self.changes.records_fetched(register, event.peer)
        admitted = self._admitted(register, event)
        if admitted is not None:
            self._plan(register, replace(event, records=admitted))

    def _admitted(
        self, register: QuorumRegister, offer: events.RecordsFetched
    ) -> tuple[Record, ...] | None:
        """Has an offered lineage judged, and returns the records to follow now, or None.

        This also acts on the judgement: it may begin a trial of unwitnessed work, or back off from
        the donor.
        """
        match offers.judge(self.node, offer, self.check.rivals):
            case offers.Follow(records, is_unchecked):
                if is_unchecked:
                    unwitnessed_work.remember_unchecked(
                        self.node, records[-1], unwitnessed_work.num_merges(self.node)
                    )
                return records
            case offers.Try(records, work):
                is_due = self.check.take(register, work, replace(offer, records=records))
                return records if is_due else None
            case offers.Refuse() as refusal:
                return self._refuse(register, offer.peer, refusal)

    def _refuse(
        self, register: QuorumRegister, donor: PeerId, refusal: offers.Refuse
    ) -> tuple[Record, ...] | None:
        """Returns the records before the refused ones if those help, or else backs off."""
        node = self.node
        if refusal.work:
            self.check.announce_refusal(refusal.work)
        if refusal.work and refusal.skips_maker:
            leader, term, attempt = node.elections.next_term(register)
            if leader and node.keyring.invite_of(leader) == refusal.work.invite:
                # Moving on to the next attempt elects another synchronizer.
                register.fence = max(register.fence, (term, attempt + 1))
        if refusal.usable and register.gains_from(refusal.usable[-1].weight):
            return refusal.usable
        if register.asked is None:
            self.back_off(register, donor, refusal.reason)
        return None

    def _plan(self, register: QuorumRegister, event: events.RecordsFetched) -> None:
        """Plans a catch-up towards the admitted records, and begins it."""
        node = self.node
        try:
            plan = plan_catch_up(
                # A revert ignores our chain, since even a lighter lineage may replace it.
                None if register.revert else register.chain,
                event.records,
                self._credible(register, event),
                node.config.genesis_digests[register.index],
                register.index,
                replay=self.may_replay(register),
                is_corrupt=register.is_corrupt,
                begun=event.begun,
                held=event.held,
            )
        except PeerError as error:
            self.back_off(register, event.peer, str(error))
            return
        if plan is None:
            self._had_nothing_newer(register, event.peer)
            return
        snapshot, records = plan
        if any(record.digest == register.disbelieved for record in records):
            self.back_off(register, event.peer, "its lineage has a record that is wrong")
        else:
            self._start_catch_up(register, snapshot, records, event.peer, event.records)

    def _credible(
        self, register: QuorumRegister, event: events.RecordsFetched
    ) -> Sequence[events.SnapshotInfo]:
        """Returns the donor's snapshots that we can trust.

        If we doubt a merge that the donor itself has made, its snapshots from then on are left out.
        """
        snapshots = unwitnessed_work.credible_snapshots(self.node, event)
        doubted = next((r for r in event.records if r.digest == register.doubted), None)
        if self.node.config.is_robust and doubted and doubted.synchronizer == event.peer:
            return [each for each in snapshots if each.version < doubted.version]
        return snapshots

    @staticmethod
    def _forked(register: QuorumRegister, records: Sequence[Record]) -> bool:
        """Returns whether we need older records to see where the donor's lineage leaves ours."""
        chain = register.chain
        if not chain or register.asked_after <= chain.base:
            return False
        return chain.common_version(records) is None

    def _lacks_snapshot(self, register: QuorumRegister, page: events.RecordsFetched) -> bool:
        """Returns whether we need older records, to vouch for a snapshot that we can trust."""
        chain = register.chain
        if not chain or register.asked_after <= max(0, chain.version - RECORDS_KEPT):
            return False
        is_behind = chain.common_version(page.records) == chain.version and not register.is_corrupt
        return (
            not is_behind and unwitnessed_work.credible_snapshots(self.node, page) != page.snapshots
        )

    def _had_nothing_newer(self, register: QuorumRegister, peer: PeerId) -> None:
        """Backs off from a donor that had nothing newer, unless we have caught up meanwhile."""
        member = self.node.membership.members.get(peer)
        announced = member.heartbeat.heads[register.index] if member and member.heartbeat else None
        if announced and register.gains_from(announced.weight):
            self.back_off(register, peer, "it does not have the records that it announced")

    def _start_catch_up(
        self,
        register: QuorumRegister,
        snapshot: events.SnapshotInfo | None,
        records: tuple[Record, ...],
        source: PeerId,
        lineage: tuple[Record, ...] | None = None,
        stream_s: float = 0.0,
    ) -> None:
        """Asks the shell to load `snapshot`, if there is one, and then to apply `records`.

        `lineage` holds all admitted records of the donor `source`, and defaults to `records`. A
        `stream_s` above 0 is the time allowed for receiving the merge as a stream. Our own round of
        the fragment is given up.
        """
        lineage = records if lineage is None else lineage
        target = lineage[-1] if lineage else None
        vouching = [r for r in lineage if snapshot and r.version <= snapshot.version]
        catch_up = CatchUp(
            fragment=register.index,
            snapshot=snapshot,
            vouching=tuple(vouching),
            records=records,
            donors=self._donors(register, source, target),
            is_revert=register.revert is not None,
            stream_s=stream_s,
        )
        common = register.chain.common_version(lineage) if register.chain else None
        register.catch_up = PendingCatchUp(catch_up, lineage, source, common)
        self.changes.before_catch_up(register, register.catch_up)
        self.synchronizer.give_up(register, "a newer version is being fetched")
        self.node.do(catch_up)

    def _donors(
        self, register: QuorumRegister, source: PeerId, target: Record | None
    ) -> tuple[PeerId, ...]:
        """Returns the donors to try: first the source, then other holders in random order.

        The random order spreads the load. The synchronizer comes after the holders.
        """
        node = self.node
        p = register.index
        version = target.version if target else 0
        holders = [
            m.peer
            for m, h in node.membership.ready(node.now)
            if h.heads[p].version >= version and may_ask(node, m.peer)
        ]
        holders = node.rng.sample(holders, len(holders))
        maker = [target.synchronizer] if target else []
        # Two of the places are kept for the source and the synchronizer.
        ranked = [*holders[: DONORS_MAX - 2], *maker]
        donors = dict.fromkeys([source, *ranked, *node.config.genesis_donors])
        return tuple(d for d in donors if d != node.me)[:DONORS_MAX]

    # ---------------------------------------------------------------- getting there

    def state_reached(self, event: events.StateReached) -> None:
        """Records one step of a catch-up. After the last step, the learner gets the new version."""
        node = self.node
        register = node.registers[event.fragment]
        pending = register.catch_up
        assert pending, f"fragment {event.fragment} was not being caught up"
        # A step without a record has loaded the snapshot.
        if event.record is None:
            self._adopt(register, pending, event.version)
        else:
            assert register.chain
            register.chain.append(event.record)
            node.merges += 1
            contributor.version_reached(node, register)
            remember(node, event.record, None)
            node.elections.timed_out.forgive(node.keyring.member_of(event.record.synchronizer))
            if pending.is_news:
                self.synchronizer.announcer.announce(event.record, pending.source)
            if pending.action.snapshot is None and pending.target - event.version < AUDITED_LAG:
                self.auditor.merge_applied(register, event.record, pending.is_news, event.cosine)
        # Reloading our own snapshot from before a fork must not reset the failures. We would
        # otherwise keep trying to replay merges that no donor has any more.
        if pending.is_progress(event.version):
            register.failures = 0
        if event.version == pending.target:
            self._finish_catch_up(register, pending)

    def _finish_catch_up(self, register: QuorumRegister, pending: PendingCatchUp) -> None:
        node = self.node
        register.catch_up = None
        node.note(_describe_catch_up(register, pending))
        node.failed_donors.forgive(pending.source)
        if pending.action.stream_s and not spreading.has_failed_lately(node, pending.source):
            node.failed_spreaders.forgive(node.keyring.member_of(pending.source))
        register.due_since = None
        self.check.reached(register)
        self.changes.reached(register)
        hand_over(node, register)

    def _adopt(self, register: QuorumRegister, pending: PendingCatchUp, version: int) -> None:
        """Replaces our chain by the donor's, up to the snapshot that was loaded."""
        node = self.node
        before = register.chain
        genesis = node.config.genesis_digests[register.index]
        register.chain = adopted_chain(before, pending.lineage, version, genesis)
        if register.is_corrupt:
            register.is_corrupt = False
            register.mended_at = node.now
        if before and (pending.lineage or register.revert):
            first = _first_lost(before, pending.lineage) if pending.lineage else before.base + 1
            if first <= before.version:
                register.fence = (0, 0)  # The old fence belonged to the lineage that we have left.
                contributor.branch_lost(node, register, first, before.version)
        register.revert = None
        contributor.lineage_changed(node, register)
        contributor.version_reached(node, register)

    def catch_up_failed(self, event: events.CatchUpFailed) -> None:
        register = self.node.registers[event.fragment]
        if event.diverged and register.catch_up:
            self._diverged(register, register.catch_up)
        elif register.catch_up and register.catch_up.is_news and not register.failures:
            # The merge may have failed because it is invalid.
            self.auditor.audit(register.catch_up.action.records[0])
        if register.fence[0] > election.term_of(register.version + 1, self.node.config.term_merges):
            # We got no further than an earlier snapshot, whose rounds this fence would rule out.
            register.fence = (0, 0)
        if register.chain and register.catch_up and register.catch_up.action.snapshot:
            # Our tokens in later versions count as lost until those are replayed.
            self.node.ledger.lose_after(register.index, register.version, BRANCH)
        super().catch_up_failed(event)

    def _mark_corrupt(self, register: QuorumRegister) -> None:
        super()._mark_corrupt(register)
        self.synchronizer.give_up(register, "this node's own state is being replaced")

    def _diverged(self, register: QuorumRegister, pending: PendingCatchUp) -> None:
        """Handles a merge that led to a different digest than its record has.

        We suspect our own state first. If a verified state gives a mismatch too, the record is
        invalid.
        """
        node = self.node
        version = register.version + 1
        record = next(r for r in pending.action.records if r.version == version)
        if record.digest == register.doubted and not register.is_corrupt:
            register.disbelieved = record.digest
            node.refuse("a record of a state that its merge does not lead to", record.synchronizer)
            if node.config.is_robust:  # No dispute is sent, since every follower sees this itself.
                flaw = "its payload does not lead to its state"
                verdicts.flag(node, record.synchronizer, accusation_of(record, flaw))
        else:
            register.doubted = record.digest
            node.refuse("this node's own state had diverged")
            self._mark_corrupt(register)


def _first_lost(chain: Chain, lineage: Sequence[Record]) -> int:
    """Returns the first version of `chain` that `lineage` replaces, as far as its records show."""
    common = chain.common_version(lineage)
    return max(chain.base + 1, lineage[0].version if common is None else common + 1)


def _describe_catch_up(register: QuorumRegister, pending: PendingCatchUp) -> str:
    records = pending.action.records
    snapshot = pending.action.snapshot
    if snapshot is None and len(records) == 1:
        return line_of(records[0])
    start = f"a snapshot of v{snapshot.version} and " if snapshot else ""
    return f"fragment {register.index} v{register.version}: reached by {start}{len(records)} merges"
