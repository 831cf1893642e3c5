"""The rounds of gossip: a node mixes with partners, and takes its own outer step.

This is Factored Gossip DiLoCo (arXiv 2606.22768). Each fragment has rounds of its own, which pass
through these stages:

    TRAINING    partners swap their parameters of the round's start (Mix1) during H inner steps
    CUTTING     the learner stops, and its outer gradient is encoded
    MIXING      partners swap outer gradients (Mix2), until all have arrived or the wait is over
    FINISHING   the node takes its outer step, and the learner starts the next round from the result

A round without a Mix2 goes from TRAINING straight to FINISHING.

A fragment's version is the number of its round. A round ends when the median learner has taken H
steps in it, and a node that is behind the median skips ahead. The partners follow from the list of
members (`topology.py`), and both ends agree on whether an exchange counts (`pair_exchange.py`).
In names, `starts` are the exchanges of Mix1 and `outers` those of Mix2, and `links` are either. A
`Link` is one end's report on an exchange, and a *row* has the weight of each partner.

In the paper, a learner waits for a late Mix1. Ours keeps training, which lengthens the round.

A lost vector of Mix1 is fetched again only if the round has time for that. Otherwise the round ends
without it, and the partner may still mix ours in (`LinkHistory`). Nothing is lost for good,
because the partner's next vector contains the same work.

Mix2 waits for all of its partners, but for at most half a period, or a whole period for a vector in
transit. With `factored`, it waits for K outer gradients, including our own, and then only for the
grace window. Both ends leave out an exchange that is late. The paper does not treat that case.

Mix2 cannot be a quorum merge, because a merge record certifies one resulting state, and here every
node's state differs.

In an adaptive run, `planning/gossip.py` chooses H, the densities, and the rounds that have a Mix2.
The last round of such a run waits for nobody, because `last_mix.py` follows it.
"""

import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from p2pdiloco.pacing.schedule import grace_s
from p2pdiloco.planning.gossip import MixPlan
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import CutRound, FetchMix, FinishRound, OpenMix
from p2pdiloco.protocol.ids import MixId, PeerId, sentence
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.learning.learner import hand_over, lose_pending
from p2pdiloco.protocol.ledger import NOT_ASKED
from p2pdiloco.protocol.mixing_plan import ALONE, GossipPlan, Row, Topology
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco.protocol.signed.orders import amendment_of
from p2pdiloco.protocol.state import CoreState, RoundOutcome
from p2pdiloco.protocol.state_fetcher import may_ask
from p2pdiloco.protocol.wire import Heartbeat, Link, LinkStage, Mixing
from p2pdiloco.strategies.gossip.adoption import LEAP_MAX
from p2pdiloco.strategies.gossip.pair_exchange import LinkHistory, PairExchanges

OWN_PACE = 2
"""A node ends a round without the others once it has taken this many times H steps, and the median
learner has had time for as many. The first condition keeps stalled members from blocking it, and
the second keeps a fast node from running ahead."""
PATIENCE_S = 20.0
"""Once a round is due, a partner has this long to confirm that it has our vector. It gets three
times the transfer time of its own vector instead, if that is longer."""
BLOCKED_MIN_S = 2.0
"""The shortest timeout of Mix2, which is two heartbeats. A vector in transit gets twice as long."""
LAST_WORD_S = 1.5
"""If we have a partner's outer gradient, we wait this long beyond the grace window for its
confirmation, because it may already count the exchange. In a swarm of up to about 30 members, that
is enough for the next heartbeat to repeat a lost report."""
MIX2_PATIENCE = 2
"""In an adaptive run, the grace window is one step plus this many times the planned wait."""
LAST_ROUND_S = 60.0
"""Steps that are in no finished round this long after the end of the run are given up."""


class GossipStage(Enum):
    TRAINING = "training"
    CUTTING = "cutting"
    MIXING = "mixing"
    FINISHING = "finishing"


@dataclass(slots=True)
class GossipRound:
    round: int
    starts: PairExchanges
    """The exchanges of Mix1."""
    stage: GossipStage = GossipStage.TRAINING
    outers: PairExchanges | None = None
    """The exchanges of Mix2, once it has begun."""
    due_since: float | None = None
    """The time at which the round was first ready to end."""
    cut_at: float = 0.0
    """The time at which the wait for Mix2 began."""
    grace_until: float | None = None
    """The end of the grace window, once Mix2 has its quorum."""
    closed_at: float = 0.0
    """The time at which the round became FINISHING."""
    next_version: int = 0
    """The number of the round that follows. It is set when this one becomes FINISHING."""

    def links(self, part: str) -> PairExchanges | None:
        """Returns the exchanges of Mix1 for the part "start", and otherwise those of Mix2."""
        return self.starts if part == "start" else self.outers

    def resume_training(self) -> None:
        """Returns to the stage TRAINING, and forgets any Mix2 that has begun."""
        self.stage = GossipStage.TRAINING
        self.outers = None
        self.grace_until = None


class Gossiper:
    """Runs this node's rounds."""

    def __init__(self, node: CoreState, plan: GossipPlan):
        self.node = node
        self.plan = plan
        self.rounds: list[GossipRound | None] = [None for _ in node.registers]
        self._before: list[GossipRound | None] = [None for _ in node.registers]
        """The previous rounds, kept for partners that missed the final confirmation."""
        self._histories: list[defaultdict[PeerId, LinkHistory]] = [
            defaultdict(LinkHistory) for _ in node.registers
        ]

    @property
    def is_busy(self) -> bool:
        """Whether some round is ending."""
        return any(round_ and round_.stage is not GossipStage.TRAINING for round_ in self.rounds)

    @property
    def has_last_work(self) -> bool:
        """Whether, at the end of the run, some of our steps are not in a finished round yet."""
        node = self.node
        if node.stall.is_stalled:
            return False
        is_late = node.end.since is None or node.now > node.end.since + LAST_ROUND_S
        return self.is_busy or (not is_late and any(r.local_steps for r in node.registers))

    @property
    def partners(self) -> list[PeerId]:
        """Our partners in the Mix1 of all current rounds."""
        open_rounds = [round_ for round_ in self.rounds if round_]
        return sorted({peer for round_ in open_rounds for peer in round_.starts.partners})

    @property
    def deadline(self) -> float | None:
        """The time at which the next grace window ends."""
        limits: list[float] = []
        for register, round_ in zip(self.node.registers, self.rounds, strict=True):
            if not (round_ and round_.stage is GossipStage.MIXING and has_valid_state(register)):
                continue
            if round_.outers and round_.grace_until is not None:
                limits += [self._limit(round_, peer) for peer in round_.outers.waiting_for()]
        return min(limits, default=None)

    # ---------------------------------------------------------------- what partners say

    def mixing(self, sender: PeerId, message: Mixing) -> None:
        """Answers a partner's report. Raises PeerError for an unknown fragment."""
        answers = [link for report in message.links for link in self._link(sender, report)]
        self._tell(sender, answers)

    def _link(self, sender: PeerId, report: Link) -> Sequence[Link]:
        """Updates one exchange from the partner's report, and returns any answer."""
        self.node.check_fragment(report.fragment)
        round_ = self.rounds[report.fragment]
        if round_ is None or report.round > round_.round:
            return []
        links = round_.links(report.part) if report.round == round_.round else None
        if not self.node.is_trusted(sender):
            # We do not mix with a banned peer. We tell it so, or it would wait for us.
            if links and sender in links.partners:
                links.give_up(sender, "it is banned for invalid data")
            return [] if report.stage == "void" else [report._replace(stage="void")]
        if links and sender in links.partners:
            needs_reply = links.heard(sender, report)
            self._fetch(links, sender)
            return [links.link(sender)] if needs_reply else []
        # The report is on no exchange that we have open. If it is on an earlier round whose outcome
        # the sender lacks, we tell it that outcome.
        if report.round == round_.round or report.stage in ("whole", "void"):
            return []
        return [report._replace(stage=self._final_stage(sender, report))]

    def _final_stage(self, sender: PeerId, report: Link) -> LinkStage:
        """Returns how this exchange of an earlier round ended. Only the last one is remembered."""
        before = self._before[report.fragment]
        links = before.links(report.part) if before and before.round == report.round else None
        return links.link(sender).stage if links and sender in links.partners else "void"

    def _fetch(self, links: PairExchanges, peer: PeerId) -> None:
        """Fetches a partner's vector if it is ready. In Mix2, ours must be ready too, because the
        partner's is stored beside it."""
        round_ = self.rounds[links.mix.fragment]
        is_early = links.mix.part == "outer" and round_ and round_.stage is GossipStage.CUTTING
        if not links.wants(peer) or not may_ask(self.node, peer) or is_early:
            return
        links.ask(peer)
        idle_timeout_s = None
        if history := self._history(links.mix, peer):
            history.asked(self.node.now)
            idle_timeout_s = history.idle_timeout_s(self._period_s())
        self.node.do(FetchMix(links.mix, peer, idle_timeout_s))

    def _history(self, mix: MixId, peer: PeerId) -> LinkHistory | None:
        """Returns the partner's history in Mix1. Mix2 is never one-sided, and has none."""
        return self._histories[mix.fragment][peer] if mix.part == "start" else None

    def _period_s(self) -> float:
        return self.node.times.inner_steps * pace.swarm_step_s(self.node)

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
        links = self._links_of(event.mix)
        if links:
            links.fetched(event.peer, self.node.now)
            if history := self._history(event.mix, event.peer):
                history.arrived(self.node.now)
            self._tell(event.peer, [links.link(event.peer)])

    def _failed(self, event: events.MixFailed) -> None:
        if event.hostile:
            self.node.refuse(event.reason, event.peer)
        links = self._links_of(event.mix)
        if links:
            links.failed(event.peer, sentence(event.reason), event.hostile)
            if event.is_lost:
                self._lost(links, event.peer)

    def _lost(self, links: PairExchanges, peer: PeerId) -> None:
        """Goes on without a lost vector, unless there is time to fetch it again."""
        history = self._history(links.mix, peer)
        if history:
            history.lost()
        if links.has(peer) or self._has_time_to_retry(links):
            return
        if history is None:
            links.give_up(peer, "its outer gradient was lost")
        elif history.allows_one_sided:
            links.miss(peer)
        else:
            links.give_up(peer, "its vectors are lost more often than ours")
        self._tell(peer, [links.link(peer)])

    def _has_time_to_retry(self, links: PairExchanges) -> bool:
        """Whether another transfer fits into the round. The partner's next report starts it."""
        node = self.node
        if links.mix.part == "outer":
            # An adaptive plan allows for only one transfer. Fixed rounds need every Mix2, so retry.
            return node.plan is None
        retry_s = node.membership.heartbeat_s + (node.plan.sync_s if node.plan else 0.0)
        return node.now + retry_s < links.begun + self._period_s()

    def _links_of(self, mix: MixId) -> PairExchanges | None:
        round_ = self.rounds[mix.fragment]
        links = round_.links(mix.part) if round_ else None
        return links if links and links.mix == mix else None

    def beat(self) -> None:
        """Repeats the state of each open exchange to its partner, once per heartbeat."""
        reports: dict[PeerId, list[Link]] = {}
        for round_ in filter(None, self.rounds):
            for links in filter(None, (round_.starts, round_.outers)):
                for peer in links.waiting_for():
                    reports.setdefault(peer, []).append(links.link(peer))
        for peer in sorted(reports):
            self._tell(peer, reports[peer])

    # ---------------------------------------------------------------- rounds

    def poll(self, beats: bool) -> None:
        """Advances every fragment's round. Call it after every event."""
        for register in self.node.registers:
            if has_valid_state(register):
                self._advance(register, beats)

    def _advance(self, register: FragmentProgress, beats: bool) -> None:
        round_ = self.rounds[register.index]
        if not self.node.is_ready and not (round_ and round_.stage is GossipStage.MIXING):
            return
        if round_ is None and self.node.pauses_learner and not register.local_steps:
            return
        if round_ is None or (beats and self._has_no_partners(round_)):
            round_ = self._begin(register, round_)
        match round_.stage:
            case GossipStage.TRAINING if self.plan.sizes and self.node.is_ending:
                self._end_last(register, round_)
            case GossipStage.TRAINING if self._is_due(register):
                if round_.due_since is None:
                    round_.due_since = self.node.now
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
        """Begins a round, or looks for partners again in an `unpartnered` one."""
        node = self.node
        mix = MixId(register.index, register.version, "start")
        row = self._row(self.plan.mix1, register.version)
        links = PairExchanges(mix, row, node.now)
        round_ = unpartnered or GossipRound(register.version, links)
        round_.starts = links
        self.rounds[register.index] = round_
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

    def _is_due(self, register: FragmentProgress) -> bool:
        """Whether the fragment's round should end as soon as its Mix1 is settled.

        The usual cause is that the median learner has taken the round's steps. The round also ends
        if most others are in a later one, if we have waited too long for them, or if the run is
        over.
        """
        node = self.node
        own_steps = register.local_steps
        if not own_steps or node.settling or node.stall.is_stalled or not node.learner_alive:
            return False
        due_steps = pace.window(node, register).opens
        others = [
            heartbeat
            for member, heartbeat in node.membership.ready(node.now)
            if heartbeat.step_s > 0 and node.is_trusted(member.peer)
        ]
        is_done = own_steps >= due_steps or node.learner.is_resting
        return (
            _is_left_behind(register, others, is_half_done=2 * own_steps >= due_steps)
            or _is_median_done(register, others, due_steps, is_done)
            or self._is_past_own_pace(own_steps, due_steps)
            or self._all_stopped()
        )

    def _all_stopped(self) -> bool:
        """Whether the run has ended, and every member has noticed that or has had time to."""
        node = self.node
        if node.end.since is None:
            return False
        is_late = node.now > node.end.since + PATIENCE_S
        return is_late or all(heard.is_ending for _, heard in node.membership.ready(node.now))

    def _is_past_own_pace(self, own_steps: int, due_steps: int) -> bool:
        """Whether we have trained for so long that we end the round alone (see `OWN_PACE`)."""
        most_steps = OWN_PACE * due_steps
        trained_s = own_steps * self.node.step_s
        return own_steps >= most_steps and trained_s >= most_steps * pace.swarm_step_s(self.node)

    def _time_out_partners(self, round_: GossipRound) -> None:
        """Gives up on late partners of a due round's Mix1. A vector in transit is awaited."""
        node = self.node
        links = round_.starts
        assert round_.due_since is not None
        timeout_s = max(PATIENCE_S, 3 * (links.arrived - links.begun))
        # Adaptive rounds are so short that a partner which is one step behind may not have begun
        # this one yet. It gets one more period.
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
        """Whether the peer reports that its learner takes no steps."""
        heartbeat = self.node.membership.members[peer].heartbeat
        return heartbeat is not None and not heartbeat.step_s

    def _time_out_mix2(self, round_: GossipRound) -> None:
        """Gives up on partners of Mix2 that are gone, idle or late."""
        node = self.node
        links = round_.outers
        assert links
        timeout_s = max(BLOCKED_MIN_S, self._period_s() / 2, self._planned_grace_s())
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
        """Opens the grace window when Mix2 has its quorum, and gives up on those who miss it."""
        node = self.node
        times = node.config.times
        if round_.grace_until is None and len(links.whole().partners) + 1 >= times.quorum:
            quorum_s = node.now - round_.cut_at
            node.clocks.quorum_s.add(quorum_s)
            grace = grace_s(times, pace.swarm_step_s(node), quorum_s, node.clocks.sync_s.value)
            round_.grace_until = node.now + (self._planned_grace_s() or grace)
        if round_.grace_until is None:
            return
        for peer in links.waiting_for():
            if node.now >= self._limit(round_, peer):
                links.give_up(peer, "the grace window was over")
                self._tell(peer, [links.link(peer)])

    def _planned_grace_s(self) -> float:
        """Returns the grace window of an adaptive run, or 0 if the rounds are fixed."""
        plan = self.node.plan
        return plan.pace_s + MIX2_PATIENCE * plan.mix2_s if isinstance(plan, MixPlan) else 0.0

    @staticmethod
    def _limit(round_: GossipRound, peer: PeerId) -> float:
        """Returns the time until which we wait for this partner, once Mix2 has its quorum."""
        assert round_.outers and round_.grace_until is not None
        return round_.grace_until + (LAST_WORD_S if round_.outers.has(peer) else 0.0)

    def _end(self, register: FragmentProgress, round_: GossipRound) -> None:
        """Ends the training of a round: begins its Mix2, or finishes it if it has none."""
        node = self.node
        row = self._mix2_row(register, round_)
        if not row.partners:
            self._finish(register, round_)
            return
        round_.stage = GossipStage.CUTTING
        round_.cut_at = node.now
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
        # Only every `interval`-th round has a Mix2.
        if topology is None or (round_.round + 1) % interval:
            return ALONE
        if self.plan.has_partner_mix2:
            return round_.starts.whole()
        return self._row(topology, round_.round)

    def _amended_rate(self, version: int) -> float | None:
        """Returns the outer learning rate that the owner has ordered for this version, if any."""
        return amendment_of(self.node.orders.amendment_for(version)).outer_learning_rate

    def _end_last(self, register: FragmentProgress, round_: GossipRound) -> None:
        """Ends the run's last round at once. With an outer rate of 1, the learner's steps enter our
        state unscaled, and the last mix then averages them."""
        node = self.node
        if register.local_steps and node.learner_alive:
            for peer in round_.starts.waiting_for():
                round_.starts.give_up(peer, "the run has reached its end")
                self._tell(peer, [round_.starts.link(peer)])
            round_.due_since = node.now
            self._finish(register, round_, rate=1.0)

    def _cut(self, event: events.RoundCut) -> None:
        """Offers our outer gradient to the partners of Mix2, now that it is encoded."""
        round_ = self.rounds[event.fragment]
        if round_ and round_.round == event.round and round_.stage is GossipStage.CUTTING:
            assert round_.outers
            round_.stage = GossipStage.MIXING
            round_.cut_at = self.node.now
            for peer in round_.outers.partners:
                self._tell(peer, [round_.outers.link(peer)])
                self._fetch(round_.outers, peer)

    def _finish(
        self, register: FragmentProgress, round_: GossipRound, rate: float | None = None
    ) -> None:
        """Asks for the outer step with the exchanges that count. `rate` overrides the run's."""
        round_.stage = GossipStage.FINISHING
        round_.next_version = self._next_version(register)
        round_.closed_at = self.node.now
        # `compensated` doubles the weight of a partner that does not mix our vector in. That suits
        # only adaptive rounds, which move halfway to the mean. In others it would replace our
        # parameters by the partner's.
        starts = round_.starts.compensated() if self.plan.sizes else round_.starts.received()
        action = FinishRound(
            fragment=register.index,
            round=round_.round,
            version=round_.next_version,
            starts=starts,
            outers=round_.outers.whole() if round_.outers else None,
            outer_learning_rate=rate or self._amended_rate(round_.next_version),
        )
        self.node.do(action)

    def _next_version(self, register: FragmentProgress) -> int:
        """Returns the next round, or that of the median member if we are behind."""
        node = self.node
        their_rounds = [
            heartbeat.heads[register.index].version
            for member, heartbeat in node.membership.ready(node.now)
            if node.is_trusted(member.peer)
        ]
        median = statistics.median_high([register.version + 1, *their_rounds])
        return max(register.version + 1, min(median, register.version + LEAP_MAX))

    # ---------------------------------------------------------------- how rounds end

    def installed(self, event: events.FragmentInstalled) -> None:
        """Updates the ledger when the learner has received a new state.

        If that state is the result of our round, it contains the learner's pending tokens. Any
        other state overwrites them, and they are lost.
        """
        node = self.node
        register = node.registers[event.fragment]
        pending = node.ledger.pending[register.index]
        assert event.tokens == pending, f"the learner counted {event.tokens} tokens, we {pending}"
        round_ = self.rounds[register.index]
        finishing = round_ if round_ and round_.stage is GossipStage.FINISHING else None
        if finishing and event.version == finishing.next_version:
            # Carried tokens are in our state only, and count as merged once a partner mixes it.
            node.ledger.carry(register.index, event.version)
            node.tally.add(node.me, event.tokens)
            if finishing.outers:
                node.clocks.sync_s.add(node.now - finishing.closed_at)
        else:
            lose_pending(node, register.index, register.installed, NOT_ASKED)
        register.installed = event.version
        register.steps = 0

    def _share(self, round_: GossipRound) -> None:
        """Counts the tokens that have reached a partner as merged. Mix1 has passed on those of
        earlier rounds, and a Mix2 also those of this round."""
        fragment = round_.starts.mix.fragment
        if round_.outers and round_.outers.whole().partners:
            self.node.ledger.share(fragment, round_.next_version)
        elif round_.starts.delivered():
            self.node.ledger.share(fragment, round_.round)

    def _update_histories(self, links: PairExchanges) -> None:
        """Records who has mixed in a finished Mix1, and forgets former members."""
        received = links.received().partners
        delivered = links.delivered()
        for peer in links.partners:
            if history := self._history(links.mix, peer):
                history.mixed(by_us=peer in received, by_partner=peer in delivered)
        histories = self._histories[links.mix.fragment]
        for peer in histories.keys() - self.node.membership.members.keys():
            del histories[peer]

    def _finished(self, event: events.RoundFinished) -> None:
        """Records the state that the outer step has produced, and the outcome of its round."""
        node = self.node
        register = node.registers[event.fragment]
        round_ = self.rounds[register.index]
        # Gossip has no merge records, so the chain is only a version and the digest of its state.
        register.chain = Chain(event.version, event.state_digest)
        register.newest_seen = event.version
        if register.installed == event.version:
            register.handed_digest = event.state_digest
        if round_ is None or round_.next_version != event.version:
            # A damaged state was replaced while the outer step ran. The step's result is now our
            # state all the same, so the learner must get it.
            register.handed_digest = None
            self.rounds[register.index] = None
            hand_over(node, register)
            return
        self._before[register.index] = round_
        self.rounds[register.index] = None
        self._share(round_)
        self._update_histories(round_.starts)
        outcome = self._outcome(round_)
        if outcome.outcome == "mixed":
            node.merges += 1
        node.rounds.append(outcome)
        node.note(f"fragment {register.index}, round {round_.round}: {outcome.reason}")
        hand_over(node, register)

    def learner_stopped(self) -> None:
        """Cancels every Mix2 under way, because its outer gradient came from the dead learner."""
        for round_ in self.rounds:
            if round_ and round_.stage in (GossipStage.CUTTING, GossipStage.MIXING):
                round_.resume_training()

    def _unfinished(self, event: events.RoundUnfinished) -> None:
        """Restarts a round from its start, after the learner died or its values were invalid."""
        node = self.node
        register = node.registers[event.fragment]
        round_ = self.rounds[register.index]
        if not round_ or round_.round != event.round or round_.stage is GossipStage.TRAINING:
            return
        node.note(f"fragment {register.index}, round {round_.round}: {sentence(event.reason)}")
        node.ledger.lose_carried(register.index, register.version, sentence(event.reason))
        round_.resume_training()
        register.handed_digest = None
        hand_over(node, register)

    def _outcome(self, round_: GossipRound) -> RoundOutcome:
        """Describes a finished round for the log and the status page."""
        node = self.node
        others = set(round_.starts.received().partners)
        if round_.outers:
            others.update(round_.outers.whole().partners)
        assert round_.due_since is not None
        return RoundOutcome(
            fragment=round_.starts.mix.fragment,
            version=round_.next_version,
            # Gossip has no election.
            term=0,
            attempt=0,
            synchronizer=node.me,
            contributors=tuple(sorted([node.me, *others])),
            outcome="mixed" if others else "alone",
            reason=sentence(_describe_mixes(round_)),
            at=node.now,
            duration_s=node.now - round_.due_since,
        )


def has_valid_state(register: FragmentProgress) -> bool:
    """Whether the fragment has a valid state, without which its round is suspended."""
    return register.chain is not None and not (register.busy or register.is_corrupt)


def _is_left_behind(
    register: FragmentProgress, others: Sequence[Heartbeat], is_half_done: bool
) -> bool:
    """Whether most other learners are in a later round than ours.

    If exactly half of them are, that may be one member's false claim. We then follow only once we
    have taken half of the round's steps.
    """
    num_ahead = sum(other.heads[register.index].version > register.version for other in others)
    if 2 * num_ahead == len(others):
        return num_ahead > 0 and is_half_done
    return 2 * num_ahead > len(others)


def _is_median_done(
    register: FragmentProgress, others: Sequence[Heartbeat], due_steps: int, is_own_done: bool
) -> bool:
    """Whether more than half of the learners, including ours, have done their part of the round."""
    num_done = int(is_own_done)
    for other in others:
        their_round = other.heads[register.index].version
        has_steps = other.local_steps[register.index] >= due_steps or other.is_resting
        if their_round > register.version or (their_round == register.version and has_steps):
            num_done += 1
    return 2 * num_done > len(others) + 1


def _describe_mixes(round_: GossipRound) -> str:
    """Says how many exchanges of the round have counted, and why the others have not."""
    text = f"mixed with {_describe_count(round_.starts)} partners"
    if round_.outers:
        text += f", then {_describe_count(round_.outers)}"
        if round_.outers.failures():
            text += f" ({round_.outers.describe_failures()})"
    if round_.starts.failures():
        text += f"; {round_.starts.describe_failures()}"
    return text


def _describe_count(links: PairExchanges) -> str:
    return f"{len(links.received().partners)} of {len(links.partners)}"
