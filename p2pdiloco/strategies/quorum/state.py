"""The state that the quorum roles share, on top of `CoreState`.

It answers three questions: what the current plan is, who is elected to make each fragment's next
version, and whether a fragment's round is due.

An adaptive run plans its period and density from the measured step times and uplinks, whereas fixed
rounds keep those of the spec. `election.py` explains terms and attempts. The state also decides
whether our learner counts as slow, and how the run's last merges are made.

The parameter `ready` lists other nodes that can contribute, each with its last heartbeat, whereas
`self.ready` says whether we can.
"""

import statistics
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import product
from math import inf

from p2pdiloco.pacing import schedule
from p2pdiloco.planning import adaptive
from p2pdiloco.planning.link_budget import DENSE, HELPLESS_S, PERIOD_LONG_S, merge_density
from p2pdiloco.planning.rollouts import plan_waits
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.learning.learner import STILL_MIN_S, STILL_STEPS
from p2pdiloco.protocol.learning.speed import is_behind, learning_speed
from p2pdiloco.protocol.membership import Heard, weight
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import STRIKE_MAX_S, CoreState, Term
from p2pdiloco.protocol.wire import Committed, Heartbeat
from p2pdiloco.strategies.quorum import election, spreading
from p2pdiloco.strategies.quorum.round import GATHER_MIN_S, Round
from p2pdiloco.strategies.quorum.shares_due import ShareProgress, is_step_due
from p2pdiloco.strategies.quorum.speeds import SpeedCaps, Speeds
from p2pdiloco.strategies.quorum.spreading import spreader_for
from p2pdiloco.strategies.quorum.stragglers import (
    StragglerPolicy,
    UnweightedPolicy,
)
from p2pdiloco.strategies.quorum.trust import OpenTrust, trust_of

AT_ONCE_MAX = 250
"""Up to this many members, a membership change affects the election at once."""
DRAWINGS_KEPT = 4
"""The number of elections cached per fragment, enough for an attempt and its deputies."""
DEAD_ENDS_MAX = 8
"""After this many attempts with ineligible winners, the last attempt's best eligible peer leads.

Otherwise a swarm that has lost most of its members would elect mostly dead ones.
"""
NUM_DEPUTIES = 2
"""The number of candidates next in line that get the synchronizer's heartbeats directly.

In a large swarm, sightings would arrive late, and a deputy would take over from a synchronizer that
is still alive.
"""
SYNCS_KEPT = 9
"""The plan rests on the median of this many sync times, which a failed round does not move."""
DRAIN_GATHERINGS = 10
"""At the end of the run, steps that no round has merged in this many timeouts are given up."""
TURNOVERS_MIN = 32
"""A fragment's last merge is dense unless each value was sent this many times on average.

Until then, much of what the fragment has learnt is still in the members' error buffers.
"""
TURNOVERS_MIN_DECAYED = 0.25
"""Replaces `TURNOVERS_MIN` if the learning rates have decayed, which leaves less unsent."""
DENSE_UPLOADS = 6
"""A dense merge is given the time of this many uploads of the model.

That covers the contribution, the copies of the merge, and the audits.
"""
REFUSED_S = 60.0
"""After a failed check, a member's unwitnessed work is refused for this long, doubled each time."""

QuorumRegister = FragmentProgress[Round]


@dataclass
class Deferral:
    """An unwitnessed merge that waits until all its tokens count; see `token_limits.py`."""

    parent: str
    tokens: int
    is_due: bool = False


@dataclass
class QuorumState(CoreState):
    """Adds the plan and the cached results of the election to the state of a node."""

    registers: list[QuorumRegister]
    _standing: tuple[int, float | None] | None = None
    """The membership revision and our own weight for which the cached elections are valid."""
    _candidates: dict[PeerId, float] = field(default_factory=dict)
    """The uplink in MB/s of each peer that could synchronize."""
    _seats: election.Seats = field(default_factory=election.Seats)
    """The candidates grouped by invite, in a robust run."""
    _drawings: dict[election.Turn, election.Drawing] = field(default_factory=dict)
    _terms: dict[int, tuple[int, tuple[int, int], Term]] = field(default_factory=dict)
    """For each fragment, a cached term with the version and the fence that it follows from."""
    syncs_s: deque[float] = field(default_factory=lambda: deque(maxlen=SYNCS_KEPT))
    """The durations of the last merges, from our invitation until we held the result."""
    takes_last_step: bool = False
    """Whether the learner has been resumed at the end of the run; see `lacks_last_step`."""
    refused_work: Backoff = field(default_factory=lambda: Backoff(REFUSED_S, STRIKE_MAX_S))
    """The invites whose unwitnessed work has failed its check here."""
    speeds: Speeds = field(default_factory=Speeds)
    deferrals: dict[int, Deferral] = field(default_factory=dict)
    """The unwitnessed merges that are put off, by fragment."""
    launch_seen_at: float = float("-inf")
    """When any synchronizer last invited us to a version for the first time."""
    _too_slow_since: float = inf
    """Since when our uplink has been too slow for the rounds; infinite while it is not."""
    _alone_since: float = inf
    """Since when the swarm has had just one learner; infinite while it has more, or none."""

    @cached_property
    def trust(self) -> OpenTrust:
        """The policy on what this run signs, checks and bounds."""
        return trust_of(self, self.speeds)

    @cached_property
    def stragglers(self) -> StragglerPolicy:
        """The policy on how our learner takes part in rounds that do not wait for it."""
        return StragglerPolicy(self) if self.config.autoscales else UnweightedPolicy(self)

    @cached_property
    def _speed_caps(self) -> SpeedCaps:
        return SpeedCaps(self)

    @contextmanager
    def restoring_caches(self) -> Iterator[None]:
        terms = dict(self._terms)
        speeds = dict(self._speed_caps.measured)
        try:
            yield
        finally:
            self._terms = terms
            self._speed_caps.measured = speeds

    def merge_partners(self, ago_s: float = 0.0) -> list[tuple[str, Heartbeat]]:
        """Returns the invite and heartbeat of each other node that we could merge with.

        That includes nodes that have timed out within the last `ago_s` seconds.
        """
        ready = self.membership.ready(self.now - ago_s)
        heard = ((self.invite_of(m.peer), m.peer, h) for m, h in ready)
        return [
            (invite, heartbeat)
            for invite, peer, heartbeat in heard
            if self.cooled_down(peer) and self.refused_work.over(PeerId(invite), self.now)
        ]

    def training_invites(self) -> set[str]:
        """Returns the invites of all nodes that can merge now, including ours."""
        own = [self.invite_of(self.me)] if self.ready else []
        return {*own, *(invite for invite, _ in self.merge_partners())}

    def replan(self) -> None:
        """Adapts the rounds to the newest measurements.

        This also takes the node out of the rounds, or back into them, depending on its uplink.
        """
        self._speed_caps.forget()
        if not self.config.adaptive:
            return
        ready = self.with_capped_speeds(self.membership.ready(self.now))
        heard = [heartbeat for _, heartbeat in ready]
        uplinks = [self.uplink_mb_s, *(h.uplink_mb_s for h in heard)]
        scale = self._scale(heard) if self.config.fills_links else None
        has_tree = scale and not scale.has_spreader and spreading.uses_trees(self)
        learners = [(self.step_s, self.learner.shares_cores)]
        learners += [(h.step_s, h.shares_cores) for h in heard]
        steps_s = [step_s for step_s, _ in learners if step_s]
        self._review_company(len(steps_s))
        measured = adaptive.Measurements(
            steps_s=steps_s,
            uplinks=[1e6 * mb_s for mb_s in uplinks if mb_s],
            own_uplink=self.uplink_of(self.me),
            sync_s=statistics.median_low(self.syncs_s or [0.0]),
            scale=scale,
            serving_uplinks=self._serving_uplinks() if has_tree else (),
            other_learners=[(h.step_s, 1e6 * h.uplink_mb_s) for h in heard if h.step_s],
            crowded_steps_s=[step_s for step_s, is_crowded in learners if step_s and is_crowded],
            alone_s=max(0.0, self.now - self._alone_since),
            has_nobody_to_send_to=self.config.is_owner and not self.membership.alive(self.now),
        )
        times = self.config.times
        payloads = self.config.adaptive
        if self.config.rolls_out:
            num_members = len(heard) + self.ready
            self.plan = plan_waits(times, payloads, measured, num_members, self.work_s)
        elif measured.steps_s:
            self.plan = adaptive.plan_rounds(times, payloads, measured)
        # The plan names a needed uplink only if ours is too slow.
        self._review_help(bool(self.plan and self.plan.needed_uplink and self.step_s))

    def _review_company(self, num_stepping: int) -> None:
        """Notes whether one learner trains alone, and no other is about to begin."""
        is_alone = num_stepping == 1 and self.num_learners == 1
        self._alone_since = min(self._alone_since, self.now) if is_alone else inf

    def _review_help(self, is_too_slow: bool) -> None:
        """Takes this node out of the rounds while its uplink is steadily too slow for them."""
        self._too_slow_since = min(self._too_slow_since, self.now) if is_too_slow else inf
        cannot_help = self.now >= self._too_slow_since + HELPLESS_S
        if cannot_help and not self.cannot_help:
            self.note("this node's uplink is too slow for the rounds, so it does not train")
        elif self.cannot_help and not cannot_help:
            self.note("this node takes part in the rounds again")
        self.cannot_help = cannot_help

    def _serving_uplinks(self) -> list[float]:
        others = (spreading.serving_uplink(self, m) for m in self.membership.alive(self.now))
        return [self.uplink_of(self.me), *others]

    def with_capped_speeds(self, ready: Heard) -> Heard:
        """Returns the heartbeats to plan with, in which unproven speeds are capped (`speeds.py`).

        In a run with several invites, only the fastest key of each member is kept.
        """
        if not self.has_several_invites:
            return ready
        return self._speed_caps.apply(ready)

    def _scale(self, heard: Sequence[Heartbeat]) -> adaptive.Scale:
        """Returns the swarm's size and the run's length. An endless run counts as half done."""
        num_members = self.count_members(self.ready_peers) + (self.ready or self.cannot_help)
        speeds = [speed for speed in (self.tokens_per_s, *(h.tokens_per_s for h in heard)) if speed]
        merged = [r.chain.head for r in self.registers if r.chain and r.chain.head]
        tokens = self.end_tokens or 2 * self.learner.run_tokens
        return adaptive.Scale(
            num_members=max(1, num_members),
            effective_members=max(map(self.config.effective_members, merged), default=1.0),
            has_spreader=spreader_for(self, self.uplink_of(self.me)) is not None,
            own_step_s=self.step_s,
            batch_steps=self.config.batch_steps,
            own_least_steps=self.least_steps,
            pace_least_steps=self.pace_least_steps(heard),
            rates_follow_members=not self.config.scales_outer_only,
            steers=self.config.autoscales,
            run_s=tokens / (max(1, num_members) * statistics.mean(speeds)) if speeds else 0.0,
            rates_follow_length=self.config.pretrains and bool(self.end_tokens and speeds),
        )

    def add_sync_time(self, sync_s: float) -> None:
        """Records a merge's duration, clipped so that an outage at most doubles a long period."""
        period_s = self.plan.period_s if self.plan else 0.0
        self.syncs_s.append(min(sync_s, max(period_s, PERIOD_LONG_S)))

    def density(self, fragment: int, num_members: int = 1, is_dense: bool = False) -> float | None:
        """Returns the density of our contribution, or of our merge of `num_members` contributions.

        Returns None if the run has no planned density, as with a dense codec or fixed rounds.
        """
        payloads = self.config.adaptive
        if not payloads:
            return None
        # Until there is a plan, the spec's density applies.
        planned = (self.plan or payloads).density
        if not planned:
            return None
        if is_dense or planned == DENSE:
            return DENSE
        if num_members > 1 and self.plan:
            planned = self.plan.synchronizer_density or planned
        return merge_density(payloads.density_of(fragment, planned), num_members)

    def ends_dense(self, register: QuorumRegister) -> bool:
        """Returns whether the run is ending, and the fragment's last merge is to be dense.

        A dense merge is the plain mean of the learners. If the synchronizer has decided on one,
        that overrides our own estimate. An agreed model needs none, even if the estimate has
        changed since, as it does with a restart.
        """
        if not (self.is_ending and self.config.autoscales and self.config.adaptive):
            return False
        density = (self.plan or self.config.adaptive).density
        if self.plan and self.plan.usual_density:
            density = self.plan.usual_density
        if density is None:
            return False
        has_decayed = self.config.decays and self._is_at_end()
        least = TURNOVERS_MIN_DECAYED if has_decayed else TURNOVERS_MIN
        offer = register.offer
        head = register.chain.head if register.chain else None
        is_decided = (offer and offer.is_dense) or (head and head.density == DENSE)
        # The product is the number of *turnovers*: how often each value was sent, on average.
        has_few_turnovers = register.version * density < least
        return bool(is_decided) or (has_few_turnovers and not self.is_agreed)

    def _is_at_end(self) -> bool:
        """Returns whether the learners have trained the run's tokens, merged or not."""
        if self.end_tokens is None:
            return False
        if self.is_ending and all(map(self.has_reached_end, self.registers)):
            return True  # `run_tokens` lags behind the merge that has just ended the run.
        return self.learner.run_tokens >= self.end_tokens

    @property
    def last_merge_s(self) -> float:
        is_dense = self.is_ending and any(map(self.ends_dense, self.registers))
        return DENSE_UPLOADS * self.plan.dense_s if self.plan and is_dense else 0.0

    def pace_s(self) -> float:
        """Returns the step time in which H and tau are counted."""
        return self.plan.pace_s if self.plan else self.swarm_step_s()

    @property
    def dense_gather_s(self) -> float:
        """The extra time for which each stage of a dense round waits for its members.

        The previous merge may be queued behind the dense uploads of other fragments.
        """
        return self.last_merge_s / 3

    def gather_s(self) -> float:
        """Returns how long a round waits for its quorum."""
        overlap_s = self.times.overlap_steps * self.pace_s()
        return max(GATHER_MIN_S, 4 * overlap_s) + self.membership.lag_s

    @property
    def is_slow(self) -> bool:
        """Whether rounds take this learner's last snapshot instead of waiting for its next.

        While the run trains, that is so if the learner's updates are much slower than the pace, if
        it has stalled, or if it is an attached script whose training loop has ended.
        """
        if self.plan is None or self.config.rolls_out:
            return False
        is_outpaced = self.least_steps * self.step_s > self.plan.slow_step_s
        if self.is_ending:  # A step at a rate near zero is not worth the wait.
            has_decayed = self.config.decays and self._is_at_end() and not self.last_merge_s
            return is_outpaced and has_decayed
        idle_s = self.now - self.learner.stepped_at
        is_stalled = idle_s > max(STILL_MIN_S, STILL_STEPS * self.update_s)
        return is_stalled or bool(self.learner.at_loop_end) or is_outpaced

    def share_to_keep(self, register: QuorumRegister) -> float:
        head = register.chain.head if register.chain else None
        if not self.config.keep_in_flight or not head or head.parent != register.handed:
            return 0.0
        return self.stragglers.share_to_keep(register, head, self.is_slow)

    def should_skip_install(self, register: QuorumRegister) -> bool:
        return self.is_slow and self.stragglers.should_skip_install(register)

    def sits_out(self, round_id: RoundId) -> bool:
        """Returns whether our slow uplink makes us skip this round. The fragments take turns."""
        stride = self.plan.stride if self.plan and not self.is_ending else 1
        return (round_id.version + round_id.fragment) % stride != 0

    def is_eligible(self, peer: PeerId) -> bool:
        """Returns whether the peer may synchronize: it is alive, not banned and not timed out."""
        if peer == self.me:
            return peer not in self.faulty
        is_awake = self.is_alive(peer) and self.idle.over(self.member_of(peer), self.now)
        return is_awake and self.cooled_down(peer)

    def may_contribute(self, peer: PeerId) -> bool:
        """Returns whether to invite the peer to a round.

        A peer that is flagged without proof is invited, so that its contribution is screened again.
        """
        return self.strikes.over(peer, self.now) and not self.proof_against(peer)

    def is_closed(self, register: QuorumRegister) -> bool:
        """Returns whether the fragment has had the last merge of the run."""
        head = register.chain.head if register.chain else None
        if not self.is_ending:
            return False
        has_final_rollback = self.rollback and self.orders.has_final_rollback
        is_sealed = self.end.sealed_by or self.seal_in_force
        return bool(is_sealed or has_final_rollback or (head and head.is_final))

    def has_last_work(self, register: QuorumRegister, ready: Heard) -> bool:
        """Returns whether, at the end of the run, some learner still has work to be merged."""
        if self.end.since is None or self.change or self.is_closed(register):
            return False
        drain_s = DRAIN_GATHERINGS * self.gather_s() + 2 * self.last_merge_s
        is_late = self.now > self.end.since + drain_s
        # A dense merge also collects what earlier sparse merges have left in the error buffers.
        has_unsent = self.learner_alive and register.version > 0 and self.ends_dense(register)
        learners = self._learners(register, ready)
        return not is_late and any(steps or has_unsent for steps, _, _ in learners)

    def lacks_last_step(self, register: QuorumRegister) -> bool:
        """Returns whether the learner must take one more step to be in the fragment's last merge.

        A contribution needs at least one step. The last merge needs our contribution if it is
        dense, to collect our unsent work, or if it would otherwise be unwitnessed.
        """
        is_idle = register.installed == register.version > 0 and not register.steps
        is_needed = is_idle and (self.ends_dense(register) or self._would_end_unwitnessed(register))
        return is_needed and not self.is_closed(register)

    def _would_end_unwitnessed(self, register: QuorumRegister) -> bool:
        """Returns whether the last round has one member's steps, which all would have to check."""
        if not (self.is_ending and self.end_tokens and self.config.is_robust and register.offer):
            return False
        if not 0 < self.step_s < self.gather_s() / 4 or len(self.training_invites()) < 2:
            return False  # The round would wait for our step in vain.
        p = register.index
        version = register.version
        here = ((invite, h) for invite, h in self.merge_partners() if h.heads[p].version == version)
        stepped = {invite for invite, heartbeat in here if heartbeat.local_steps[p]}
        return len(stepped) <= 1 and self.invite_of(self.me) not in stepped

    def _all_have_stopped(self, register: QuorumRegister, ready: Heard) -> bool:
        """Returns whether every member could answer a last round, or has had time to stop."""
        assert self.end.since is not None
        p = register.index
        version = register.version
        stopped = all(h.is_ending and h.heads[p].version == version for _, h in ready)
        return stopped or self.now > self.end.since + self.gather_s()

    def renew(self, beats: bool) -> bool:
        """Applies changes of the membership to the elections, and returns whether there were any.

        This runs before and after each event, so that all roles see the same elections in between.
        A large swarm changes constantly, so there it acts only once per heartbeat, when `beats`.
        """
        if len(self.membership.members) > AT_ONCE_MAX and not beats:
            return False
        standing = (self.membership.revision, weight(self.uplink_mb_s) if self.ready else None)
        if standing == self._standing:
            return False
        self._standing = standing
        terms = {self._next_term_number(r) for r in self.registers}
        self._drawings = {turn: d for turn, d in self._drawings.items() if turn.term in terms}
        changed = [*self.membership.changed, self.me]
        for peer in changed:
            self._update_candidate(peer)
        if self.config.is_robust:
            changed = self._seats.update(self._candidates, self.invite_of)
        for drawing, peer in product(self._drawings.values(), changed):
            drawing.changed(peer)
        self.membership.changed.clear()
        self._terms.clear()
        return True

    def _update_candidate(self, peer: PeerId) -> None:
        """Adds, updates or removes one candidate.

        In a robust run, a key that we know only from sightings has no credential,
        and so is no candidate.
        """
        mine = self.uplink_mb_s if self.ready else None
        uplink_mb_s = mine if peer == self.me else self.membership.candidate(peer)
        self._candidates.pop(peer, None)
        if uplink_mb_s is not None and (self.credential_of(peer) or not self.config.is_robust):
            self._candidates[peer] = uplink_mb_s

    def review_terms(self) -> None:
        """Forgets the cached terms that skipped a peer, which may be eligible again."""
        for register in self.registers:
            if register.index not in self._terms:
                continue
            _, _, (_, term, attempt) = self._terms[register.index]
            if attempt > register.attempt_in(term):
                del self._terms[register.index]

    def drawing(self, fragment: int, term: int, attempt: int) -> election.Drawing:
        """Returns the election for this attempt."""
        # An adaptive run has an election for each fragment. Otherwise the fragments of one slot
        # share an election.
        slot = election.slot_of(fragment, len(self._candidates))
        turn = election.Turn(term, attempt, fragment if self.config.adaptive else slot)
        if turn not in self._drawings:
            self._drawings[turn] = (
                election.InviteDrawing(self.config.run_id, turn, self._seats)
                if self.config.is_robust
                else election.Drawing(self.config.run_id, turn, self._candidates)
            )
            if len(self._drawings) > DRAWINGS_KEPT * len(self.registers):
                del self._drawings[next(iter(self._drawings))]
        return self._drawings[turn]

    def attempt(self, register: QuorumRegister) -> int:
        """Returns the highest attempt seen at the next version of a fragment."""
        return register.attempt_in(self._next_term_number(register))

    def _next_term_number(self, register: QuorumRegister) -> int:
        return election.term_of(register.version + 1, self.config.term_merges)

    def next_term(self, register: QuorumRegister) -> Term:
        """Returns the term of the fragment's next version, according to our view."""
        cached = self._terms.get(register.index)
        if cached:
            version, fence, term = cached
            leader = term.synchronizer
            is_current = version == register.version and fence == register.fence
            if is_current and leader and self.is_eligible(leader):
                return term
        term = self._find_term(register)
        self._terms[register.index] = (register.version, register.fence, term)
        return term

    def _find_term(self, register: QuorumRegister) -> Term:
        """Returns the term at its first attempt, from the highest seen on, that can be led."""
        p = register.index
        term = self._next_term_number(register)
        seen = register.attempt_in(term)
        if not self._candidates:
            return Term(None, term, seen)
        last = seen + DEAD_ENDS_MAX - 1
        for attempt in range(seen, last + 1):
            first = self.drawing(p, term, attempt).first
            if first and self.is_eligible(first):
                return Term(first, term, attempt)
        order = self.drawing(p, term, last).in_order()
        # If nobody is eligible, the term stays with the winner of the last attempt.
        return Term(next(filter(self.is_eligible, order), order[0]), term, last)

    def deputies(self, register: QuorumRegister) -> list[PeerId]:
        """Returns the peers that take over if the synchronizer fails."""
        _, term, attempt = self.next_term(register)
        attempts = range(attempt + 1, attempt + 1 + NUM_DEPUTIES)
        return [*filter(None, (self.drawing(register.index, term, k).first for k in attempts))]

    def is_turn_of(self, peer: PeerId, round_id: RoundId) -> bool:
        """Returns whether `peer` is the candidate for this attempt, as seen from here."""
        return peer == self.drawing(round_id.fragment, *round_id.fence).first

    def is_due(self, register: QuorumRegister, ready: Heard) -> bool:
        """Returns whether the fragment's period is over, and nothing puts its round off."""
        if self.is_ending:
            return self.has_last_work(register, ready) and self._all_have_stopped(register, ready)
        deferral = self.deferrals.get(register.index)
        if deferral:
            return deferral.is_due and deferral.parent == self.heads[register.index].digest
        # Capping may leave one heartbeat for each member, whereas `keys` keeps that of every node.
        keys = ready
        ready = self.with_capped_speeds(keys)
        if self._is_due_for_end(register, ready):
            return True
        if self.config.rolls_out:
            return is_step_due(register, self._share_progress(register, keys), self.now)
        if self.plan and not self.config.makes_up_delays:
            return self._is_due_by_plan(self.plan, register, ready)
        learners = self.learners(register, ready)
        times = self.config.times
        steps = [num for num, _ in learners]
        p = register.index
        version = register.version
        if not schedule.is_due(times, p, version, steps, self.offset(register)):
            return False
        asking = [asks for _, asks in learners]
        return not schedule.is_put_off(self.window(register), steps, asking)

    def _is_due_by_plan(
        self, plan: adaptive.RoundPlan, register: QuorumRegister, ready: Heard
    ) -> bool:
        """Returns whether the round is due by the plan.

        If enough learners ask for time, each must first take the plan's slack in further steps.
        """
        learners = self._learners(register, ready)
        num_asking = sum(asks for _, asks, _ in learners)
        is_put_off = num_asking > schedule.DEFERRING_SHARE * len(learners)
        slack = plan.times.slack_steps if is_put_off else 0
        paces = [(steps - slack, step_s) for steps, _, step_s in learners]
        return plan.is_due(register.index, register.version, paces)

    def has_reached_end(self, register: QuorumRegister) -> bool:
        """Returns whether the fragment has the run's tokens. That is always so without an end."""
        return self.tokens_in(register) >= (self.end_tokens or 0)

    def _is_due_for_end(self, register: QuorumRegister, ready: Heard) -> bool:
        """Returns whether the round is due early, because the run is almost at its end.

        That is so if the rest of the period would be trained at a rate of zero, or not at all.
        """
        if self.end_tokens and self.has_reached_end(register):
            return False
        resting = [h for _, h in ready if h.is_resting]
        if not (self._is_at_end() or self.learner.is_resting or resting):
            return False
        steps = [num for num, _ in self.learners(register, ready)]
        if self._is_at_end() and schedule.has_median_done(steps, 1):
            return True
        speeds = [self.tokens_per_s, *(h.tokens_per_s for _, h in ready)]
        idle = self.learner.is_resting * self.tokens_per_s + sum(h.tokens_per_s for h in resting)
        stepping = self.learners(register, [(m, h) for m, h in ready if not h.is_resting])
        opens = self.window(register).opens
        others = stepping[self.learner.is_resting :]  # Ours comes first, and is dropped if resting.
        are_done = all(num >= opens for num, _ in others)
        # The round opens once half the swarm's speed rests, or the others have done their steps.
        return any(steps) and (2 * idle >= sum(speeds) or are_done)

    def _share_progress(self, register: QuorumRegister, ready: Heard) -> list[ShareProgress]:
        """Returns how far each active RL learner is, leaving out those that are behind."""
        due = self.window(register).opens
        learners = []
        if self.step_s > 0 and not is_behind(self):
            is_done = self.local_steps(register) >= due
            speed = learning_speed(self)
            learners.append(
                ShareProgress(is_done, self.tokens_per_s > 0, due * self.step_s, speed, is_own=True)
            )
        for member, beat in ready:
            is_here = beat.heads[register.index].version == register.version
            if beat.step_s > 0 and not beat.is_behind and (is_here or self.may_ask(member.peer)):
                is_done = is_here and beat.local_steps[register.index] >= due
                learners.append(
                    ShareProgress(
                        is_done, beat.tokens_per_s > 0, due * beat.step_s, beat.learning_speed
                    )
                )
        return learners

    def learners(self, register: QuorumRegister, ready: Heard) -> Sequence[tuple[int, bool]]:
        """Returns each active learner's steps on our version, and whether it asks for time.

        Our own learner comes first, followed by those in `ready`. A member on another version
        counts with 0 steps, unless we are backing off from it. That way, a peer that announces
        versions and never serves them cannot block merges.
        """
        return [(steps, asks) for steps, asks, _ in self._learners(register, ready)]

    def _learners(
        self, register: QuorumRegister, ready: Heard
    ) -> Sequence[tuple[int, bool, float]]:
        """Returns the same as `learners`, and each learner's step time as well."""
        p = register.index
        version = register.version
        learners = []
        if self.step_s > 0:
            learners.append((self.local_steps(register), register.asks_for_time, self.step_s))
        for member, heartbeat in ready:
            if heartbeat.step_s <= 0:
                continue
            if heartbeat.heads[p].version == version:
                asks_for_time = p in heartbeat.asks_for_time
                learners.append((heartbeat.local_steps[p], asks_for_time, heartbeat.step_s))
            elif self.may_ask(member.peer):
                learners.append((0, False, heartbeat.step_s))
        return learners

    def tell_head(self, peer: PeerId, register: QuorumRegister) -> None:
        """Sends our head to a peer that is behind, or on a lighter lineage."""
        if register.chain and register.chain.head and peer != self.me:
            self.send(peer, Committed(register.chain.head))
