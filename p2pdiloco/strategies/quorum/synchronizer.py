"""The synchronizer role, which opens, closes and commits rounds.

When a fragment is due, its elected synchronizer invites the members, gathers their reports,
downloads their contributions, has the shell merge them, and signs the merge record (`round.py`).
Every node also watches the other synchronizers, and moves on to the next attempt of the election if
one leaves a due fragment unmerged. It does that by raising the fragment's *fence*, the highest
(term, attempt) that it has seen, below which it joins no round.

A large swarm merges in two stages. The synchronizer then invites only aggregators, each of which
uses this class to run a round within its group. Such a round has an `upstream`, which is the
synchronizer that gets its result.

A synchronizer holds no state that another node could not rebuild. If it dies, the next attempt
opens its round again, and the contributors still have their tokens.
"""

from collections.abc import Sequence

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import (
    CommitRecord,
    DropRound,
    MergeGroup,
    MergeRound,
    PullContribution,
)
from p2pdiloco.protocol.ids import PeerId, RoundId, sentence
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.learning.steering import member_factor_of
from p2pdiloco.protocol.membership import Heard
from p2pdiloco.protocol.signed.lineage import COUNTER_LIMIT, Contributor, Record, check_group
from p2pdiloco.protocol.signed.orders import amendment_of
from p2pdiloco.protocol.state import RoundOutcome
from p2pdiloco.protocol.trust.witnesses import bystander
from p2pdiloco.protocol.wire import ContributionReady, Heartbeat, RoundDeclined, RoundOpened
from p2pdiloco.strategies.quorum import contributor, election, last_merge, planner, token_limits
from p2pdiloco.strategies.quorum.due import is_round_due, learners_progress
from p2pdiloco.strategies.quorum.election import Groups, draw_groups
from p2pdiloco.strategies.quorum.records import line_of, next_amendment, record_of, remember
from p2pdiloco.strategies.quorum.round import Pulled, Round, RoundStage
from p2pdiloco.strategies.quorum.spreading import Announcer
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.timing import (
    GROUP_PATIENCE,
    dense_gather_s,
    gather_timeout_s,
    needs_witness,
    timing_of,
)

TIMEOUT_SAMPLE_MAX = 16
"""The number of members by whose steps we judge that a fragment is due, which starts its
synchronizer's timeout. The timeout is long, so a rough median will do."""
REPEAT_S = 2.0
"""A member that has not answered for this long is invited again at each of its heartbeats."""
REOPEN_S = 1.0
"""The shortest time between the opening of a failed round and that of the next.

Without it, rounds that fail at once, as when every learner declines, would repeat as fast as
messages travel.
"""
LATE_S = 3.0
"""If a fragment has been due for this long without a round, we adopt the highest attempt seen.

The members probably disagree about the attempt in that case.
"""
SLEPT_HEARTBEATS = 20
"""A node that has had no event for this many heartbeat periods must have been asleep."""


class Synchronizer:
    """Opens and drives this node's rounds. `explanation` says why none is being opened."""

    def __init__(self, node: QuorumState):
        self.node = node
        self.announcer = Announcer(node)
        self.timing = timing_of(node)
        self.owned: list[QuorumRegister] = []
        """The fragments whose next version this node is elected to make; see `update_owned`."""
        self.explanation = "not the synchronizer"
        self._awake_at_s = node.now
        self._giving_way_since = float("-inf")
        """When we began to let another synchronizer's round go first; see `_gives_way`."""

    # ---------------------------------------------------------------- when to open

    def update_owned(self) -> None:
        """Updates `owned`. Call it whenever a term may have changed."""
        node = self.node
        self.owned = [
            r for r in node.registers if node.elections.next_term(r).synchronizer == node.me
        ]

    def poll(self) -> None:
        """Opens the rounds that are due, and advances the open ones. Call it after every event."""
        node = self.node
        if not node.is_ready:
            self.explanation = "not taking part at the moment"
            for register in node.registers:
                self.give_up(register, "this node no longer takes part")
            return
        for register in node.registers:
            if register.round:
                self._advance(register, register.round)
        self._open_what_is_due()

    def check_timeout(self) -> None:
        """Skips each synchronizer that has not merged its due fragment, although there is a quorum.

        This reads every learner's steps for every fragment, so it runs only once per heartbeat.
        """
        node = self.node
        timeout_s = self.timing.stall_timeout_s()
        if node.config.blocks or node.is_ending:
            # These rounds wait for everybody, so a silent member keeps one open to its deadline.
            timeout_s += gather_timeout_s(node)
        others = node.membership.ready(node.now, TIMEOUT_SAMPLE_MAX)
        may_merge = node.is_ready and (node.is_ending or not node.lacks_quorum)
        if node.is_ready:
            for register in node.registers:
                is_due = may_merge and is_round_due(node, register, others)
                self._check_timeout(register, is_due, timeout_s)
        self.update_owned()

    def _check_timeout(self, register: QuorumRegister, due: bool, timeout_s: float) -> None:
        node = self.node
        if not due:
            register.due_since = None
            return
        if register.due_since is None:
            register.due_since = node.now
        if node.now - register.due_since >= timeout_s:
            register.due_since = node.now
            self.skip_synchronizer(
                register, f"fragment {register.index} has been due for {timeout_s:.0f} s"
            )
            self.give_up(register, "it took too long")

    def skip_synchronizer(self, register: QuorumRegister, why: str) -> None:
        """Moves on to the next attempt, and makes the synchronizer ineligible for a while.

        It thereby loses its other fragments too. Their timeouts start again, so that its
        successors are not blamed for its delay.
        """
        node = self.node
        elections = node.elections
        leaders = [elections.next_term(each).synchronizer for each in node.registers]
        silent, term, attempt = elections.next_term(register)
        register.fence = max(register.fence, (term, attempt + 1))
        if silent and silent != node.me:
            elections.timed_out.begin(node.keyring.member_of(silent), node.now)
        for each, leader in zip(node.registers, leaders, strict=True):
            if each.due_since is not None and elections.next_term(each).synchronizer != leader:
                each.due_since = node.now
        if silent:
            node.note(f"{why}; {short_id(silent)} is passed over in term {term}")

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Repeats unanswered invitations to the sender, and takes in the attempts it has seen."""
        for register in self.node.registers:
            if register.round:
                self._ask_again(register.round, sender)
        for register, attempt in zip(self.node.registers, heartbeat.attempts, strict=False):
            if heartbeat.heads[register.index].version == register.version:
                self._adopt_attempt(register, attempt)

    def _ask_again(self, round_: Round, peer: PeerId) -> None:
        """Repeats the invitation to a live peer, since it or the answer may have been lost."""
        silent = round_.stage is RoundStage.GATHERING and peer in round_.waiting_for
        if silent and self.node.now > round_.opened + REPEAT_S + self.node.membership.lag_s:
            self.node.send(peer, round_.invitation(peer))

    def _adopt_attempt(self, register: QuorumRegister, attempt: int) -> None:
        """Adopts a higher attempt, so that members that timed out at different times agree."""
        node = self.node
        since = register.due_since
        late = since is not None and node.now > since + LATE_S + node.membership.lag_s
        if not late or self.timing.is_in_round(register):
            return
        seen = node.attempt(register)
        if seen < attempt <= seen + contributor.ATTEMPT_LEAP_MAX:
            term = election.term_of(register.version + 1, node.config.term_merges)
            register.fence = (term, attempt)
            register.due_since = node.now
            self.update_owned()

    def _open_what_is_due(self) -> None:
        """Opens at most one round, or sets `explanation` to why it opens none."""
        node = self.node
        times = node.times
        if not self.owned:
            self.explanation = "not the synchronizer"
            return
        open_rounds = sum(r.round is not None and not r.round.upstream for r in node.registers)
        if open_rounds >= times.overlap_steps:
            self.explanation = f"{open_rounds} rounds are open, as many as tau allows"
            return
        launched_at, floor_s = self.timing.launch_spacing(len(self.owned))
        if node.now < launched_at + floor_s and not (node.is_ending or node.learner.at_loop_end):
            self.explanation = f"rounds open at least {floor_s:.2f} s apart"
            return
        free = [
            r
            for r in self.owned
            if not (r.round or r.catch_up or r.is_corrupt or r.index in node.trial.fragments)
            and node.now >= r.reopen_at
        ]
        others = node.membership.ready(node.now) if free else []
        due = [r for r in free if is_round_due(node, r, others)]
        if not due:
            self.explanation = self._why_none_is_due(free, others)
            return
        # The fragment opened longest ago goes first, so that a failing one starves no other.
        register = min(due, key=lambda r: (r.opened_at, r.version, r.index))
        if self._gives_way(register, others):
            self.explanation = "another fragment's round goes first"
            return
        self._open(register)

    def _gives_way(self, register: QuorumRegister, others: Heard) -> bool:
        """Returns whether to let an older fragment of another synchronizer go first.

        Rounds that open together would share the links, and so be due together again. We wait for
        at most the least time between two openings. A run with fixed rounds never gives way.
        """
        node = self.node
        if not node.config.adaptive or node.is_ending or node.learner.at_loop_end:
            return False
        launched_at, floor_s = self.timing.launch_spacing(len(self.owned))
        if self._giving_way_since <= launched_at:
            self._giving_way_since = node.now
        if node.now >= self._giving_way_since + floor_s:
            return False
        ours = {each.index for each in self.owned}
        return any(
            (other.version, other.index) < (register.version, register.index)
            and other.index not in ours
            # No round for its next version has invited us yet.
            and other.invited_to[0] <= other.version
            and is_round_due(node, other, others)
            for other in node.registers
        )

    def _why_none_is_due(self, free: Sequence[QuorumRegister], others: Heard) -> str:
        node = self.node
        asking = 0
        for register in free:
            learners = learners_progress(node, register, others)
            if any(each.steps >= pace.window(node, register).opens for each in learners):
                asking += sum(each.asks_for_time for each in learners)
        if asking:
            return f"busy machines put rounds off (requests: {asking})"
        return "no fragment is due yet"

    def _open(self, register: QuorumRegister) -> None:
        """Opens the fragment's next round, unless too few members could take part."""
        node = self.node
        chain = register.chain
        assert chain
        _, term, attempt = node.elections.next_term(register)
        round_id = RoundId(register.index, chain.version + 1, term, attempt)
        groups = self._groups(round_id)
        invited = list(groups) or self._invited(register)
        # The last merge needs only one member. A two-stage round counts its members after the
        # downloads, in `_members_needed`.
        quorum = 1 if groups or node.is_ending else node.times.quorum
        if len(invited) < quorum:
            self.explanation = f"quorum {quorum} needed, {len(invited)} could contribute"
            return
        needs_two_invites = not groups and needs_witness(node, register)
        invites = {p: node.keyring.invite_of(p) for p in invited} if needs_two_invites else {}
        # `invites` is empty unless the merge must be signed by members of two invites.
        if len(set(invites.values())) == 1:
            self.explanation = "waiting for a second member"
            return
        self.timing.launched_at = register.opened_at = node.now
        gather_s = gather_timeout_s(node) * (GROUP_PATIENCE if groups else 1)
        is_dense = last_merge.is_dense(node, register)
        if is_dense:
            gather_s += dense_gather_s(node) * (2 if groups else 1)
        round_ = Round(
            id=round_id,
            parent=chain.digest,
            invited=tuple(invited),
            quorum=quorum,
            opening=node.rng.getrandbits(32),
            opened=node.now,
            gather_deadline=node.now + gather_s,
            groups=groups,
            is_final=node.is_ending,
            is_dense=is_dense,
            invites=invites,
        )
        self.invite(register, round_)

    def invite(self, register: QuorumRegister, round_: Round) -> None:
        """Makes this the fragment's open round, and invites its members, which may include us."""
        node = self.node
        register.round = round_
        for peer in round_.invited:
            if peer != node.me:
                node.send(peer, round_.invitation(peer))
        if node.me in round_.invited:
            message = round_.invitation(node.me)
            assert isinstance(message, RoundOpened), "a synchronizer is not its own aggregator"
            report = contributor.round_opened(node, node.me, message)
            if report:
                self.report(node.me, report)

    def _groups(self, round_id: RoundId) -> Groups:
        """Returns the groups of a two-stage round, or none if one stage has room for all members.

        Members that have timed out are invited too, because in a large swarm most of them are
        alive.
        """
        node = self.node
        most = node.config.contributors_max
        if not self.timing.has_two_stages():
            return {}
        known = node.membership.members.values()
        members = [m.peer for m in known if m.ready and not m.left and node.may_contribute(m.peer)]
        reliable = {
            m.peer: m.uplink_mb_s
            for m, h in node.with_capped_speeds(node.membership.ready(node.now))
            if h.heads[round_id.fragment].version == round_id.version - 1
            and node.elections.is_eligible(m.peer)
        }
        return draw_groups(round_id, [node.me, *members], reliable, most)

    def _invited(self, register: QuorumRegister) -> Sequence[PeerId]:
        """Returns the members to invite to a one-stage round, drawn at random if they are many."""
        node = self.node
        others = [peer for peer in self.timing.invitees() if node.may_contribute(peer)]
        mine = [node.me] if node.learner_alive and register.installed is not None else []
        places = node.config.contributors_max - len(mine)
        if len(others) > places:
            others = election.draw_places(others, places, node.keyring.member_of, node.rng)
        return [*mine, *sorted(others)]

    # ---------------------------------------------------------------- gathering

    def report(self, peer: PeerId, report: ContributionReady) -> None:
        register = self.node.registers[report.round.fragment]
        round_ = register.round
        if not round_ or (round_.id, round_.opening) != (report.round, report.opening):
            self.node.refuse("a report for no open round")
            return
        self._check_report(round_, peer, report)
        if round_.report(peer, report, self.node.now):
            self._begin_grace(round_)

    def _check_report(self, round_: Round, peer: PeerId, report: ContributionReady) -> None:
        """Raises PeerError unless the report could go into a valid record."""
        node = self.node
        part = Contributor(peer, report.tokens, report.steps, report.attestation)
        if bool(report.group) != bool(round_.groups):
            raise PeerError("a report for the other stage of the round")
        if report.group:
            check_group(part, report.group, node.config.run_id, round_.parent, node.signer)
        elif round_.upstream and max(report.tokens, report.steps) >= COUNTER_LIMIT:
            raise PeerError("more tokens or steps than one round can have")
        node.trust.check_report(round_, part)

    def _begin_grace(self, round_: Round) -> None:
        """Starts the grace window of a round that has just reached its quorum."""
        quorum_s = self.node.now - round_.opened
        self.node.clocks.quorum_s.add(quorum_s)
        if self.node.config.blocks or round_.is_final:
            round_.grace_until = round_.gather_deadline
        else:
            round_.grace_until = self.timing.grace_until(round_, quorum_s)

    def declined(self, peer: PeerId, message: RoundDeclined) -> None:
        """Takes a member's refusal, which may carry its signature as a witness.

        If the member has seen a later attempt, a synchronizer adopts it. An aggregator does not.
        """
        register = self.node.registers[message.round.fragment]
        round_ = register.round
        if round_ and round_.id == message.round and peer in round_.invited:
            is_witness = self.node.trust.is_witness(round_, bystander(peer, message.witness))
            round_.decline(peer, message.reason, message.witness if is_witness else None)
            if round_.upstream:  # One member's timeout must not cost its whole group the round.
                return
            if message.attempt <= round_.id.attempt + contributor.ATTEMPT_LEAP_MAX:
                register.fence = max(register.fence, (round_.id.term, message.attempt))

    def _advance(self, register: QuorumRegister, round_: Round) -> None:
        """Moves an open round on as far as the reports, the downloads and the time allow."""
        if round_.upstream and self._is_orphaned(register, round_):
            self._fail_round(register, round_, "a later attempt has begun")
            return
        if round_.stage is RoundStage.GATHERING:
            self._gather(register, round_)
        if round_.stage is RoundStage.PULLING:
            self._merge_when_pulled(register, round_)

    def _gather(self, register: QuorumRegister, round_: Round) -> None:
        """Closes a gathering round, gives it up, or leaves it waiting for more reports."""
        node = self.node
        if not round_.upstream:
            for peer in round_.waiting_for:
                if not node.is_alive(peer):
                    round_.decline(peer, "died or left while the round was open")
        # A member that declines but signs as a witness may have completed the quorum.
        if round_.bystanders and round_.reaches_quorum(node.now):
            self._begin_grace(round_)
        decision = round_.decide(node.now)
        round_.reason = decision.reason
        if decision.admitted:
            self._pull(round_, decision.admitted)
            round_.close(decision.admitted, decision.reason, node.now, self.timing.pull_s(round_))
        elif decision.gives_up:
            self._fail_round(register, round_, decision.reason)
        elif round_.quorum_at is not None:
            self._pull(round_, list(round_.reports))  # Downloads overlap the grace window.

    def _is_orphaned(self, register: QuorumRegister, group: Round) -> bool:
        """Returns whether the group's synchronizer was replaced, perhaps by this node."""
        leader, term, attempt = self.node.elections.next_term(register)
        newest = (term, attempt) if leader == self.node.me else register.fence
        return newest > group.id.fence

    # ---------------------------------------------------------------- pulling, merging, committing

    def _pull(self, round_: Round, peers: Sequence[PeerId]) -> None:
        for peer in peers:
            if peer not in round_.requested:
                round_.requested.add(peer)
                self.node.do(PullContribution(round_.id, peer))

    def pulled(self, event: events.ContributionPulled) -> None:
        """Accepts a downloaded contribution, or bans its sender if it differs from the report."""
        round_ = self.node.registers[event.round.fragment].round
        if round_ and round_.id == event.round:
            report = round_.reports.get(event.peer)
            reason = _mismatch(report, event) if report else None
            if reason:
                self.node.refuse(reason, event.peer)
                round_.pull_failed(event.peer, reason)
            else:
                is_robust = self.node.config.is_robust
                invite = self.node.keyring.invite_of(event.peer) if is_robust else ""
                rate = 1.0 if round_.groups else member_factor_of(self.node, event.peer)
                round_.pull_done(event.peer, Pulled(event.tokens, event.steps, invite, rate))

    def pull_failed(self, event: events.PullFailed) -> None:
        if event.hostile:
            self.node.refuse(event.reason, event.peer)
        round_ = self.node.registers[event.round.fragment].round
        if round_ and round_.id == event.round:
            round_.pull_failed(event.peer, sentence(event.reason))

    def _merge_when_pulled(self, register: QuorumRegister, round_: Round) -> None:
        """Starts the merge once all downloads have ended, or gives up if too few are usable."""
        open_pulls = round_.pulls_open()
        if open_pulls and self.node.now < round_.pull_deadline:
            return
        for peer in open_pulls:
            round_.pull_failed(peer, "its outer gradient did not arrive in time")
        # Screening may remove the contributions of suspects from `round_.pulled`.
        self.node.trust.screen(round_)
        num = round_.num_members
        quorum = self._members_needed(register, round_) if round_.groups else round_.quorum
        if round_.invites and num >= quorum and not round_.is_enough(round_.pulled):
            self._fail_round(register, round_, "no second member was pulled")
            return
        if num < max(1, quorum):
            # The plan must learn how slow the downloads were, although no merge results.
            if open_pulls:
                planner.add_sync_time(self.node, self.node.now - round_.opened)
            self._fail_round(register, round_, f"{num} of {quorum} needed were pulled")
            return
        if token_limits.defers_merge(self.node, register, round_):
            self._fail_round(register, round_, token_limits.DEFERRAL_EXPLANATION)
            return
        round_.stage = RoundStage.MERGING
        round_.density = planner.density(
            self.node, register.index, round_.num_members, round_.is_dense
        )
        self.node.do(self._merge_action(register, round_))

    def _merge_action(self, register: QuorumRegister, round_: Round) -> MergeGroup | MergeRound:
        node = self.node
        chain = register.chain
        assert chain
        if round_.upstream:
            return MergeGroup(round_.id, round_.parts, round_.density)
        round_.amendment = next_amendment(node, chain)
        limit = node.trust.norm_limit(chain, round_)
        rate = amendment_of(round_.amendment).outer_learning_rate
        return MergeRound(
            round_.id, round_.parts, round_.density, limit, rate, round_.group_records
        )

    def _members_needed(self, register: QuorumRegister, round_: Round) -> int:
        """Returns the quorum of a two-stage round.

        Until the fragment has been due for a whole period, that is half of the invited members.
        Another node may be leading the same round with most of the members. A quick merge of our
        few members would overwrite their work.
        """
        node = self.node
        since = register.due_since
        if since is not None and node.now > since + pace.period_s(node):
            return 1 if round_.is_final else node.times.quorum
        invited = sum(1 + len(members) for members in round_.groups.values())
        return max(node.times.quorum, invited // 2)

    def merged(self, event: events.RoundMerged) -> None:
        """Signs and commits the merge that the shell has made for our round."""
        node = self.node
        register = node.registers[event.round.fragment]
        round_ = register.round
        chain = register.chain
        if not round_ or round_.id != event.round or round_.stage is not RoundStage.MERGING:
            return
        if round_.upstream:  # The answer is for an earlier round of ours that had the same id.
            return
        assert chain and chain.digest == round_.parent, "a round outlived its base"
        record = record_of(node, chain, round_, event)
        register.round = None
        node.clocks.sync_s.add(node.now - round_.closed)
        self._commit(register, record, node.now - round_.opened)

    def _commit(self, register: QuorumRegister, record: Record, duration_s: float) -> None:
        node = self.node
        node.do(CommitRecord(record))
        remember(node, record, duration_s)
        node.note(line_of(record))
        self.announcer.announce(record, node.me)
        assert register.chain
        register.chain.append(record)
        register.due_since = None

    def merge_failed(self, event: events.MergeFailed) -> None:
        register = self.node.registers[event.round.fragment]
        if register.round and register.round.id == event.round:
            self._fail_round(register, register.round, event.reason)

    def _fail_round(self, register: QuorumRegister, round_: Round, reason: str) -> None:
        """Gives up a round, and delays the next one, which would fail in the same way."""
        register.reopen_at = round_.opened + REOPEN_S
        if round_.upstream:
            contributor.decline(self.node, round_.upstream, round_.id, reason)
        self.give_up(register, reason)

    def notice_sleep(self) -> None:
        """Gives up the open rounds if this machine has just woken from sleep.

        Their merges would be witnessed, and would outweigh everything that another member has
        trained alone in the meantime.
        """
        node = self.node
        before_s = self._awake_at_s
        # This is the wall clock, because the monotonic one may stand still during a sleep.
        self._awake_at_s = node.now + node.clock_offset_s
        has_slept = self._awake_at_s - before_s > SLEPT_HEARTBEATS * node.membership.heartbeat_s
        if has_slept and node.config.is_robust:
            for register in node.registers:
                self.give_up(register, "this node has been asleep")

    def give_up(self, register: QuorumRegister, reason: str) -> None:
        """Abandons the fragment's open round, if it has one, and records the reason."""
        round_ = register.round
        if not round_:
            return
        register.round = None
        self.node.do(DropRound(round_.id))
        if round_.upstream:  # Every group's round ends here, even a successful one.
            return
        node = self.node
        tried = (round_.id.fragment, round_.id.version, *round_.id.fence)
        logged = [(r.fragment, r.version, r.term, r.attempt, r.reason) for r in node.rounds]
        if (*tried, reason) not in logged:  # The same round may fail again every second.
            node.note(f"{round_.id} is given up: {reason}")
        outcome = RoundOutcome(
            *tried,
            synchronizer=node.me,
            contributors=(),
            outcome="given up",
            reason=reason,
            at=node.now,
            duration_s=node.now - round_.opened,
        )
        node.rounds.append(outcome)


def _mismatch(report: ContributionReady, got: events.ContributionPulled) -> str | None:
    """Returns how a downloaded contribution differs from its report, or None if it does not."""
    if (report.tokens, report.steps) != (got.tokens, got.steps):
        return "other counters than it reported"
    if report.attestation and report.attestation[:2] != (got.payload_digest, got.num_bytes):
        return "another payload than it signed"
    return None
