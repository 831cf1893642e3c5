"""The rounds of gossip: a node mixes with partners, and takes its own outer step.

Factored Gossip DiLoCo (arXiv 2606.22768), per fragment:

    TRAINING    partners swap their starts of the round (Mix1) behind H inner steps
    CUTTING     where there is a Mix2, the learner stands still, and hands out its outer gradient
    MIXING      partners swap outer gradients, until all have or the wait is over
    FINISHING   the outer step is made; the learner resumes from there with the next round

`Head.version` is a fragment's round. A round ends when the median learner has done H steps in it,
and a node behind the median jumps ahead. Partners follow from the membership (`topology.py`), and
an exchange counts only if both ends complete it (`pair_exchange.py`). The paper waits for a late
Mix1; we keep training until it is settled, which lengthens the round.

Mix2 waits for its whole group, for at most half a period (a whole one for a vector in transit).
With `factored` it waits for K outer gradients, ours included, and then for the grace window. A late
partner counts as the identity at both ends; the paper does not treat that case. Mix2 cannot be a
quorum merge, because a record vouches for a state, and here every node's state differs.

In an adaptive run H, the density and the rounds that have a Mix2 follow `planning/gossip.py`. Its
last round waits for nobody, since `last_mix.py` follows.
"""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from p2pdiloco.display import short_id
from p2pdiloco.pacing.schedule import grace_s
from p2pdiloco.planning.gossip import MixPlan
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import CutRound, FetchMix, FinishRound, OpenMix
from p2pdiloco.protocol.ids import MixId, PeerId, sentence
from p2pdiloco.protocol.learner import hand_over, lose_pending
from p2pdiloco.protocol.ledger import NOT_ASKED
from p2pdiloco.protocol.lineage import Chain
from p2pdiloco.protocol.mixing_plan import ALONE, GossipPlan, Row, Topology
from p2pdiloco.protocol.orders import amendment_of
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import CoreState, RoundOutcome
from p2pdiloco.protocol.wire import Heartbeat, Link, Mixing
from p2pdiloco.strategies.gossip.pair_exchange import PairExchanges
from p2pdiloco.strategies.gossip.transfer import LEAP_MAX, GossipFetcher

OWN_PACE = 2
"""A round ends regardless of the others once we have done this many times H steps, and the median
learner has had time for as many. Stalled peers cannot block us, and a fast node cannot run away."""
PATIENCE_S = 20.0
"""A partner that does not confirm our vector in a due round times out after this, or after three
times the transfer time of its own vector if that is longer."""
BLOCKED_MIN_S = 2.0
"""The minimum timeout of Mix2 is two heartbeats; it doubles for a vector in transit."""
LAST_WORD_S = 1.5
"""A partner whose outer gradient we have gets this long beyond the grace window to confirm, as it
may already count the exchange. That covers one repeat by heartbeat, up to about 30 members."""
MIX2_PATIENCE = 2
"""The grace window of an adaptive run is a step, and this many times what Mix2 should take."""
LAST_ROUND_S = 60.0
"""At the end of the run, steps that no round has taken in by then are given up."""


class GossipStage(Enum):
    TRAINING = "training"
    CUTTING = "cutting"
    MIXING = "mixing"
    FINISHING = "finishing"


@dataclass(slots=True)
class GossipRound:
    """A round of one fragment. `next_version` is the round that follows, once it is FINISHING."""

    round: int
    starts: PairExchanges
    stage: GossipStage = GossipStage.TRAINING
    outers: PairExchanges | None = None
    due_since: float | None = None
    cut_at: float = 0.0
    grace_until: float | None = None
    closed_at: float = 0.0
    next_version: int = 0

    def links(self, part: str) -> PairExchanges | None:
        return self.starts if part == "start" else self.outers


class Gossiper:
    """Runs this node's rounds."""

    def __init__(self, node: CoreState, follower: GossipFetcher, plan: GossipPlan):
        self.node = node
        self.follower = follower
        self.plan = plan
        self.rounds: list[GossipRound | None] = [None for _ in node.registers]
        self._before: list[GossipRound | None] = [None for _ in node.registers]
        """The previous rounds, kept for partners that missed the final confirmation."""

    @property
    def is_busy(self) -> bool:
        """Whether some round is ending."""
        return any(round_ and round_.stage is not GossipStage.TRAINING for round_ in self.rounds)

    @property
    def has_last_work(self) -> bool:
        """At the end of the run: whether a round has yet to take in steps of ours."""
        node = self.node
        if node.standstill.is_stalled:
            return False
        is_late = node.end.since is None or node.now > node.end.since + LAST_ROUND_S
        return self.is_busy or (not is_late and any(map(node.local_steps, node.registers)))

    @property
    def partners(self) -> list[PeerId]:
        """The peers with which we are exchanging starts."""
        open_rounds = [round_ for round_ in self.rounds if round_]
        return sorted({peer for round_ in open_rounds for peer in round_.starts.partners})

    @property
    def deadline(self) -> float | None:
        """When the next grace window ends."""
        limits = (
            self._limit(round_, peer)
            for register, round_ in zip(self.node.registers, self.rounds, strict=True)
            if round_ and round_.stage is GossipStage.MIXING and has_valid_state(register)
            if round_.outers and round_.grace_until is not None
            for peer in round_.outers.waiting_for()
        )
        return min(limits, default=None)

    # ---------------------------------------------------------------- getting a state

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        self.node.tally.take(heartbeat.tallies if self.node.orders else ())
        self.follower.heartbeat(sender, heartbeat)

    def records_fetched(self, event: events.RecordsFetched) -> None:
        self.follower.records_fetched(event)

    def state_reached(self, event: events.StateReached) -> None:
        self.rounds[event.fragment] = None
        self.follower.state_reached(event)

    # ---------------------------------------------------------------- what partners say

    def mixing(self, sender: PeerId, message: Mixing) -> None:
        """Answers a partner's report. Raises PeerError for an unknown fragment."""
        answers = [link for told in message.links for link in self._link(sender, told)]
        self._tell(sender, answers)

    def _link(self, sender: PeerId, told: Link) -> Sequence[Link]:
        """Updates one exchange from the partner's report, and returns any answer."""
        self.node.check_fragment(told.fragment)
        round_, before = self.rounds[told.fragment], self._before[told.fragment]
        if round_ is None or told.round > round_.round:
            return []
        links = round_.links(told.part) if told.round == round_.round else None
        if not self.node.cooled_down(sender):  # it must not wait for us
            if links and sender in links.partners:
                links.give_up(sender, "it is banned for invalid data")
            return [] if told.stage == "void" else [told._replace(stage="void")]
        if links and sender in links.partners:
            answer = links.heard(sender, told)
            self._fetch(links, sender)
            return [links.link(sender)] if answer else []
        if told.round == round_.round or told.stage in ("whole", "void"):
            return []
        old = before.links(told.part) if before and before.round == told.round else None
        counted = old is not None and sender in old.whole().partners
        return [told._replace(stage="whole" if counted else "void")]

    def _fetch(self, links: PairExchanges, peer: PeerId) -> None:
        """Fetches a partner's vector; an outer gradient can be stored only once ours is ready."""
        round_ = self.rounds[links.mix.fragment]
        early = links.mix.part == "outer" and round_ and round_.stage is GossipStage.CUTTING
        if links.wants(peer) and self.node.may_ask(peer) and not early:
            links.ask(peer)
            self.node.do(FetchMix(links.mix, peer))

    def _tell(self, peer: PeerId, links: Sequence[Link]) -> None:
        if links:
            self.node.send(peer, Mixing(tuple(links)))

    def handle(self, event: events.Event) -> None:
        match event:
            case events.MixFetched():
                self._fetched(event)
            case events.MixFailed():
                self._failed(event)
            case events.RoundCut():
                self._cut(event)
            case events.RoundFinished():
                self._finished(event)
            case events.RoundUnfinished():
                self._unfinished(event)
            case _:
                raise AssertionError(f"{event} in a run that always gossips")

    def _fetched(self, event: events.MixFetched) -> None:
        if links := self._links_of(event.mix):
            links.fetched(event.peer, self.node.now)
            self._tell(event.peer, [links.link(event.peer)])

    def _failed(self, event: events.MixFailed) -> None:
        if event.hostile:
            self.node.refuse(event.reason, event.peer)
        if links := self._links_of(event.mix):
            links.failed(event.peer, sentence(event.reason), event.hostile)

    def _links_of(self, mix: MixId) -> PairExchanges | None:
        round_ = self.rounds[mix.fragment]
        links = round_.links(mix.part) if round_ else None
        return links if links and links.mix == mix else None

    def beat(self) -> None:
        """Repeats the state of each open exchange to its partner, once per heartbeat."""
        told: dict[PeerId, list[Link]] = {}
        for round_ in self.rounds:
            for links in (round_.starts, round_.outers) if round_ else ():
                for peer in links.waiting_for() if links else ():
                    assert links
                    told.setdefault(peer, []).append(links.link(peer))
        for peer, links_to in sorted(told.items()):
            self._tell(peer, links_to)

    # ---------------------------------------------------------------- rounds

    def poll(self, beats: bool) -> None:
        """Advances every fragment's round. Call it after every event."""
        for register in self.node.registers:
            if has_valid_state(register):
                self._advance(register, beats)

    def _advance(self, register: FragmentProgress, beats: bool) -> None:
        round_ = self.rounds[register.index]
        if not self.node.ready and not (round_ and round_.stage is GossipStage.MIXING):
            return
        if round_ is None and self.node.pauses_learner and not self.node.local_steps(register):
            return
        if round_ is None or (beats and self._has_no_partners(round_)):
            round_ = self._begin(register, round_)
        match round_.stage:
            case GossipStage.TRAINING if self.plan.sizes and self.node.is_ending:
                self._end_last(register, round_)
            case GossipStage.TRAINING if self._is_due(register, round_):
                self._time_out_partners(round_)
                if not round_.starts.waiting_for():
                    self._end(register, round_)
            case GossipStage.MIXING:
                assert round_.outers
                self._time_out_mix2(round_)
                if not round_.outers.waiting_for():
                    self._finish(register, round_)
            case _:
                pass

    @staticmethod
    def _has_no_partners(round_: GossipRound) -> bool:
        """Whether the round began without any partner."""
        return round_.stage is GossipStage.TRAINING and not round_.starts.partners

    def _begin(self, register: FragmentProgress, unpartnered: GossipRound | None) -> GossipRound:
        node = self.node
        mix = MixId(register.index, register.version, "start")
        row = self._row(self.plan.mix1, register.version)
        links = PairExchanges(mix, row, node.now)
        round_ = unpartnered or GossipRound(register.version, links)
        round_.starts, self.rounds[register.index] = links, round_
        if links.partners or unpartnered is None:
            node.do(OpenMix(mix, links.partners, node.plan.density if node.plan else None))
        for peer in links.partners:
            self._tell(peer, [links.link(peer)])
        return round_

    def _row(self, topology: Topology, round_number: int) -> Row:
        node = self.node
        members = node.ready_peers
        if not members:
            return ALONE
        return topology(node.me, [node.me, *members], round_number, self.plan.seed)

    def _is_due(self, register: FragmentProgress, round_: GossipRound) -> bool:
        """Whether the median learner has done its part of the round, or most others are in a later
        one. If just half of them are, which may be one false claim, we do half of our part
        first."""
        node, p = self.node, register.index
        mine, due = node.local_steps(register), node.window(register).opens
        if not mine or node.settling or node.standstill.is_stalled or not node.learner_alive:
            return False
        done, ahead = [mine >= due or node.learner.is_resting], [False]
        for member, heartbeat in node.membership.ready(node.now):
            if heartbeat.step_s > 0 and node.cooled_down(member.peer):
                head = heartbeat.heads[p]
                is_done = heartbeat.local_steps[p] >= due or heartbeat.is_resting
                same = head.version == register.version and is_done
                ahead.append(head.version > register.version)
                done.append(ahead[-1] or same)
        num_ahead, num_others = ahead.count(True), len(ahead) - 1
        is_left = 2 * num_ahead > num_others
        is_left |= num_ahead > 0 and 2 * num_ahead == num_others and 2 * mine >= due
        is_median = done.count(False) <= (len(done) - 1) // 2
        is_due = is_left or is_median or self._is_past_own_pace(mine, due) or self._all_stopped()
        if is_due and round_.due_since is None:
            round_.due_since = node.now
        return is_due

    def _all_stopped(self) -> bool:
        """Whether every member could take part in a last round, or has had the time to."""
        node = self.node
        if node.end.since is None:
            return False
        is_late = node.now > node.end.since + PATIENCE_S
        return is_late or all(h.is_ending for _, h in node.membership.ready(node.now))

    def _is_past_own_pace(self, mine: int, due: int) -> bool:
        node, most = self.node, OWN_PACE * due
        return mine >= most and mine * node.step_s >= most * node.swarm_step_s()

    def _time_out_partners(self, round_: GossipRound) -> None:
        """Gives up partners that have not begun a due round; a vector in transit is awaited."""
        node, links = self.node, round_.starts
        assert round_.due_since is not None
        timeout_s = max(PATIENCE_S, 3 * (links.arrived - links.begun))
        # An adaptive round is so short that a partner which is a step behind would miss it.
        awaits_start = node.plan is not None and node.now < round_.due_since + node.plan.period_s
        for peer in links.waiting_for():
            if not node.is_alive(peer):
                links.give_up(peer, "it is gone")
            elif not links.has_offered(peer):
                if not awaits_start or self._is_idle(peer):
                    links.give_up(peer, "it had not begun the round at its end")
            elif not links.is_arriving(peer) and node.now > round_.due_since + timeout_s:
                links.give_up(peer, "it did not say in time that it has ours")

    def _is_idle(self, peer: PeerId) -> bool:
        heartbeat = self.node.membership.members[peer].heartbeat
        return heartbeat is not None and not heartbeat.step_s

    def _time_out_mix2(self, round_: GossipRound) -> None:
        node, links = self.node, round_.outers
        assert links
        half_period_s = node.times.inner_steps * node.swarm_step_s() / 2
        timeout_s = max(BLOCKED_MIN_S, half_period_s, self._planned_grace_s())
        timeout_s += node.membership.lag_s
        for peer in links.waiting_for():
            if not node.is_alive(peer):
                links.give_up(peer, "it is gone")
                continue
            if self._is_idle(peer) and not links.has_offered(peer):
                links.give_up(peer, "its learner takes no steps")
                continue
            limit_s = timeout_s * (2 if links.is_arriving(peer) else 1)
            if node.now > round_.cut_at + limit_s:
                links.give_up(peer, "its outer gradient did not come in time")
        if self.plan.by_quorum:
            self._enforce_grace_window(round_, links)

    def _enforce_grace_window(self, round_: GossipRound, links: PairExchanges) -> None:
        node, times = self.node, self.node.config.times
        if round_.grace_until is None and len(links.whole().partners) + 1 >= times.quorum:
            quorum_s = node.now - round_.cut_at
            node.clocks.quorum_s.add(quorum_s)
            grace = grace_s(times, node.swarm_step_s(), quorum_s, node.clocks.sync_s.value)
            round_.grace_until = node.now + (self._planned_grace_s() or grace)
        if round_.grace_until is None:
            return
        for peer in links.waiting_for():
            if node.now >= self._limit(round_, peer):
                links.give_up(peer, "the grace window was over")
                self._tell(peer, [links.link(peer)])

    def _planned_grace_s(self) -> float:
        plan = self.node.plan
        return plan.pace_s + MIX2_PATIENCE * plan.mix2_s if isinstance(plan, MixPlan) else 0.0

    @staticmethod
    def _limit(round_: GossipRound, peer: PeerId) -> float:
        """Returns until when this partner is waited for, once there is a quorum."""
        assert round_.outers and round_.grace_until is not None
        return round_.grace_until + (LAST_WORD_S if round_.outers.has(peer) else 0.0)

    def _end(self, register: FragmentProgress, round_: GossipRound) -> None:
        node = self.node
        row = self._mix2_row(register, round_)
        if not row.partners:
            self._finish(register, round_)
            return
        round_.stage, round_.cut_at = GossipStage.CUTTING, node.now
        mix = MixId(register.index, round_.round, "outer")
        round_.outers = PairExchanges(mix, row, node.now)
        density = node.plan.mix2_density if isinstance(node.plan, MixPlan) else None
        rate = self._amended_rate(self._next_version(register))
        node.do(CutRound(register.index, round_.round, round_.outers.partners, density, rate))

    def _mix2_row(self, register: FragmentProgress, round_: GossipRound) -> Row:
        """Returns the partners and weights of the round's Mix2. Most rounds have none."""
        planned = self.node.plan
        interval = planned.mix2_rounds if isinstance(planned, MixPlan) else 1
        topology = self.plan.blocks(register.index)
        if topology is None or (round_.round + 1) % interval:
            return ALONE
        if self.plan.has_partner_mix2:
            return round_.starts.whole()
        return self._row(topology, round_.round)

    def _amended_rate(self, version: int) -> float | None:
        """Returns the outer learning rate that the owner has ordered for this version, if any."""
        orders = self.node.orders
        return amendment_of(orders.amendment_for(version) if orders else None).outer_learning_rate

    def _end_last(self, register: FragmentProgress, round_: GossipRound) -> None:
        """Takes the learner's steps into our state as they are, for the last mix to average."""
        node = self.node
        if node.local_steps(register) and node.learner_alive:
            for peer in round_.starts.waiting_for():
                round_.starts.give_up(peer, "the run has reached its end")
                self._tell(peer, [round_.starts.link(peer)])
            round_.due_since = node.now
            self._finish(register, round_, rate=1.0)

    def _cut(self, event: events.RoundCut) -> None:
        round_ = self.rounds[event.fragment]
        if round_ and round_.round == event.round and round_.stage is GossipStage.CUTTING:
            assert round_.outers
            round_.stage, round_.cut_at = GossipStage.MIXING, self.node.now
            for peer in round_.outers.partners:
                self._tell(peer, [round_.outers.link(peer)])
                self._fetch(round_.outers, peer)

    def _finish(
        self, register: FragmentProgress, round_: GossipRound, rate: float | None = None
    ) -> None:
        round_.stage, round_.next_version = GossipStage.FINISHING, self._next_version(register)
        round_.closed_at = self.node.now
        rows = round_.starts.whole(), round_.outers.whole() if round_.outers else None
        rate = rate or self._amended_rate(round_.next_version)
        self.node.do(FinishRound(register.index, round_.round, round_.next_version, *rows, rate))

    def _next_version(self, register: FragmentProgress) -> int:
        """Returns the next round, or that of the median member if we are behind."""
        node, p = self.node, register.index
        ready = node.membership.ready(node.now)
        heads = [h.heads[p].version for m, h in ready if node.cooled_down(m.peer)]
        median = statistics.median_high([register.version + 1, *heads])
        return max(register.version + 1, min(median, register.version + LEAP_MAX))

    # ---------------------------------------------------------------- how rounds end

    def installed(self, event: events.FragmentInstalled) -> None:
        """Books the learner's tokens when it begins the next round, or receives a state anew."""
        node, register = self.node, self.node.registers[event.fragment]
        pending = node.ledger.pending[register.index]
        assert event.tokens == pending, f"the learner counted {event.tokens} tokens, we {pending}"
        round_ = self.rounds[register.index]
        finishing = round_ if round_ and round_.stage is GossipStage.FINISHING else None
        if finishing and event.version == finishing.next_version:
            node.ledger.carry(register.index, event.version)
            if node.orders:
                node.tally.add(node.me, event.tokens)
            if finishing.outers:
                node.clocks.sync_s.add(node.now - finishing.closed_at)
        else:
            lose_pending(node, register.index, register.installed, NOT_ASKED)
        register.installed, register.steps = event.version, 0

    def _share(self, round_: GossipRound) -> None:
        """Counts as merged the tokens that a partner now has: those of earlier rounds with our
        start, and those of this one with our outer gradient."""
        p, ledger = round_.starts.mix.fragment, self.node.ledger
        if round_.outers and round_.outers.whole().partners:
            ledger.share(p, round_.next_version)
        elif round_.starts.whole().partners:
            ledger.share(p, round_.round)

    def _finished(self, event: events.RoundFinished) -> None:
        node, register = self.node, self.node.registers[event.fragment]
        round_ = self.rounds[register.index]
        register.chain = Chain(event.version, event.state_digest)
        register.newest_seen = event.version
        if register.installed == event.version:
            register.handed = event.state_digest
        if round_ is None or round_.next_version != event.version:
            # a damaged state was replaced meanwhile; what we hold now is this one all the same
            register.handed, self.rounds[register.index] = None, None
            hand_over(node, register)
            return
        self._before[register.index], self.rounds[register.index] = round_, None
        self._share(round_)
        outcome = self._outcome(round_)
        node.merges += outcome.outcome == "mixed"
        node.rounds.append(outcome)
        node.note(f"fragment {register.index}, round {round_.round}: {outcome.reason}")
        hand_over(node, register)

    def learner_stopped(self) -> None:
        """Returns the rounds whose outer gradients died with the learner to training."""
        for round_ in self.rounds:
            if round_ and round_.stage in (GossipStage.CUTTING, GossipStage.MIXING):
                round_.stage, round_.outers, round_.grace_until = GossipStage.TRAINING, None, None

    def _unfinished(self, event: events.RoundUnfinished) -> None:
        """Restarts a round from its start, after the learner died or its values were invalid."""
        node, register = self.node, self.node.registers[event.fragment]
        round_ = self.rounds[register.index]
        if not round_ or round_.round != event.round or round_.stage is GossipStage.TRAINING:
            return
        node.note(f"fragment {register.index}, round {round_.round}: {sentence(event.reason)}")
        node.ledger.lose_carried(register.index, register.version, sentence(event.reason))
        round_.stage, round_.outers, round_.grace_until = GossipStage.TRAINING, None, None
        register.handed = None
        hand_over(node, register)

    def _outcome(self, round_: GossipRound) -> RoundOutcome:
        node, links = self.node, round_.starts
        counted = links.whole().partners
        blocked = _describe_mix2(round_.outers) if round_.outers else ""
        outers = round_.outers.whole().partners if round_.outers else {}
        others = {*counted, *outers}
        missing = "; ".join(f"{short_id(p)}: {why}" for p, why in sorted(links.failures().items()))
        reason = f"mixed with {len(counted)} of {len(links.partners)} partners{blocked}"
        assert round_.due_since is not None
        return RoundOutcome(
            fragment=links.mix.fragment,
            version=round_.next_version,
            term=0,
            attempt=0,
            synchronizer=node.me,
            contributors=tuple(sorted([node.me, *others])),
            outcome="mixed" if others else "alone",
            reason=sentence(f"{reason}; {missing}" if missing else reason),
            at=node.now,
            duration_s=node.now - round_.due_since,
        )


def has_valid_state(register: FragmentProgress) -> bool:
    """Whether the fragment has a valid state, without which its round is suspended."""
    return register.chain is not None and not (register.busy or register.distrusted)


def _describe_mix2(outers: PairExchanges) -> str:
    """Describes the outcome of Mix2."""
    missing = "; ".join(f"{short_id(p)}: {why}" for p, why in sorted(outers.failures().items()))
    told = f", then {len(outers.whole().partners)} of {len(outers.partners)}"
    return f"{told} ({missing})" if missing else told
