"""Quorum merges, with gossip between the learners while the swarm is below its quorum.

No merge is committed below the quorum. Anchors, outer momenta, the lineage and the counters stay as
they are, and every token stays pending. But the learners keep training, and would drift apart. So
every H steps, pairs of learners move their own values of a fragment towards each other:

    TAKING      the node copies its learner's values, and the learner keeps stepping
    SWAPPING    the partners swap these copies
    BLENDING    the learner adds the weighted difference of the copies to its current values

Partners must have the same anchor. A round gets its number from the node that starts it. When the
quorum returns, contributions are made as usual from the blended values, so there is still only one
lineage.

`gossip/pair_exchange.py` has the handshake by which both partners agree whether an exchange counts.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import BlendValues, FetchMix, TakeValues
from p2pdiloco.protocol.ids import MixId, PeerId, sentence
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.state_fetcher import may_ask
from p2pdiloco.protocol.wire import Link, Message, Mixing
from p2pdiloco.strategies.gossip.pair_exchange import PairExchanges
from p2pdiloco.strategies.gossip.topology import PAIRS
from p2pdiloco.strategies.quorum.state import QuorumState
from p2pdiloco.strategies.quorum.strategy import QuorumStrategy

LOST_S = 10.0
"""Gossip starts after this long without a quorum. A member that merely restarts is back sooner."""
ROUNDS_LEAP_MAX = 2**20
"""A node joins a partner's round only if that is fewer than this many rounds ahead. A restarted
node counts from 0 and must catch up, but a swarm would take months to count this far. Without a
limit, a false claim could make round numbers overflow."""


class HybridStrategy(QuorumStrategy):
    """Merges like `QuorumStrategy`, and mixes by gossip while too few members are online."""

    def __init__(self, state: QuorumState):
        super().__init__(state)
        self.below_quorum = BelowQuorum(state)

    def handle(self, event: events.Event) -> None:
        if isinstance(event, events.MixEvent):
            self.below_quorum.handle(event)
            return
        super().handle(event)
        if isinstance(event, events.LearnerStopped):
            self.below_quorum.learner_stopped()
        elif isinstance(event, events.FragmentInstalled):
            self.below_quorum.installed(event.fragment)

    def receive(self, sender: PeerId, message: Message) -> None:
        if isinstance(message, Mixing):
            self.below_quorum.mixing(sender, message)
        else:
            super().receive(sender, message)

    def describe(self, peers: str) -> str:
        if not self.below_quorum.active:
            return super().describe(peers)
        return (
            f"Training with {peers}, fewer than the quorum of {self.state.config.times.quorum}: "
            "nothing can be merged; until more are back, learners' values are mixed by gossip."
        )

    def _beat(self) -> None:
        super()._beat()
        self.below_quorum.beat()


class BlendStage(Enum):
    TAKING = "taking"
    SWAPPING = "swapping"
    BLENDING = "blending"


@dataclass(slots=True)
class LocalRound:
    """One fragment's round of blending."""

    links: PairExchanges
    stage: BlendStage = BlendStage.TAKING


class BelowQuorum:
    """Runs this node's blending rounds. `active` says whether the swarm is below the quorum."""

    def __init__(self, node: CoreState):
        self.node = node
        self.active = False
        self._short_since: float | None = None
        """The time since which too few members have been present."""
        num_fragments = len(node.registers)
        self.rounds: list[LocalRound | None] = [None] * num_fragments
        self.mixed = 0
        """The number of rounds in which a partner's values were blended in."""
        self._next_round = [0] * num_fragments
        self._mixed_at = [0] * num_fragments
        """For each fragment, the value of `FragmentProgress.steps` when its last round began."""

    def beat(self) -> None:
        """Starts due rounds and repeats open exchanges, once per heartbeat."""
        self._update_active()
        for register in self.node.registers:
            round_ = self.rounds[register.index]
            if round_:
                self._time_out_partners(register, round_)
                for peer in round_.links.waiting_for():
                    self._tell(peer, [round_.links.link(peer)], round_)
            elif self._is_due(register):
                self._begin(register, self._next_round[register.index])

    def _update_active(self) -> None:
        node = self.node
        quorum = node.config.times.quorum
        if not (node.is_ready and node.lacks_quorum):
            self._short_since = None
        elif self._short_since is None:
            self._short_since = node.now
        was_active = self.active
        since = self._short_since
        self.active = since is not None and node.now >= since + LOST_S
        if self.active and not was_active:
            node.note(
                f"fewer members than the quorum of {quorum}: nothing is merged; learners' values "
                f"are mixed by gossip until more are back"
            )
        elif was_active and not self.active:
            node.note("the quorum is back: merging again")

    def _is_due(self, register: FragmentProgress) -> bool:
        return self._can_mix(register) and self._has_done_period(register)

    def _can_mix(self, register: FragmentProgress) -> bool:
        """Whether gossip is active, and our learner is training from the fragment's anchor."""
        return self.active and self.node.learner_alive and register.installed == register.version

    def _has_done_period(self, register: FragmentProgress) -> bool:
        """Whether the learner has taken H steps since the fragment's last round began."""
        steps = register.steps - self._mixed_at[register.index]
        return steps >= self.node.config.times.inner_steps

    def _begin(self, register: FragmentProgress, number: int) -> None:
        """Begins round `number` if we have a partner in it. The number is used up either way."""
        node = self.node
        fragment = register.index
        peers = [peer for peer in node.ready_peers if self._has_same_anchor(register, peer)]
        row = PAIRS(node.me, [node.me, *peers], number, f"{node.config.run_id}/{fragment}")
        self._next_round[fragment] = number + 1
        self._mixed_at[fragment] = register.steps
        if row.partners:
            links = PairExchanges(MixId(fragment, number, "local"), row, node.now)
            self.rounds[fragment] = LocalRound(links)
            node.do(TakeValues(fragment, number, register.version, links.partners))

    def _has_same_anchor(self, register: FragmentProgress, peer: PeerId) -> bool:
        member = self.node.membership.members.get(peer)
        heartbeat = member.heartbeat if member else None
        digest = register.chain.digest if register.chain else None
        return heartbeat is not None and heartbeat.heads[register.index].digest == digest

    # ---------------------------------------------------------------- swapping

    def handle(self, event: events.Event) -> None:
        match event:
            case events.MixFetched():
                self._fetched(event)
            case events.MixFailed():
                self._failed(event)
            case events.ValuesTaken():
                self._taken(event)
            case events.ValuesBlended() | events.ValuesLost():
                self._ended(event)
            case _:
                raise AssertionError(f"{event} in a run with synchronizers")

    def mixing(self, sender: PeerId, message: Mixing) -> None:
        """Answers a partner's reports. Raises PeerError if one is about a Mix1 or a Mix2, which
        only the strategies `gossip` and `factored` have."""
        if any(report.part != "local" for report in message.links):
            raise PeerError("it sent a round of gossip, but this run has synchronizers")
        answers = [link for report in message.links for link in self._link(sender, report)]
        if answers:
            self.node.send(sender, Mixing(tuple(answers)))

    def _link(self, sender: PeerId, report: Link) -> Sequence[Link]:
        """Records one report, and returns any reply. Raises PeerError for an unknown fragment."""
        self.node.check_fragment(report.fragment)
        round_ = self.rounds[report.fragment]
        if round_ is None and self._joins(sender, report):
            self._begin(self.node.registers[report.fragment], report.round)
            round_ = self.rounds[report.fragment]
        if round_ and round_.links.mix.round == report.round and sender in round_.links.partners:
            needs_reply = round_.links.heard(sender, report)
            self._fetch(round_, sender)
            self._advance(round_)
            is_ready = round_.stage is not BlendStage.TAKING
            return [round_.links.link(sender)] if needs_reply and is_ready else []
        # We are not in this exchange. A sender that still waits is told that it is void.
        return [] if report.stage in ("whole", "void") else [report._replace(stage="void")]

    def _joins(self, sender: PeerId, report: Link) -> bool:
        """Whether to join the round that the sender has begun, instead of waiting for our own."""
        register = self.node.registers[report.fragment]
        next_round = self._next_round[report.fragment]
        is_near = next_round <= report.round < next_round + ROUNDS_LEAP_MAX
        has_stepped = register.steps > self._mixed_at[report.fragment]
        is_ready = self._can_mix(register) and is_near and has_stepped
        return is_ready and self._has_same_anchor(register, sender)

    def _fetch(self, round_: LocalRound, peer: PeerId) -> None:
        is_swapping = round_.stage is BlendStage.SWAPPING
        if is_swapping and round_.links.wants(peer) and may_ask(self.node, peer):
            round_.links.ask(peer)
            self.node.do(FetchMix(round_.links.mix, peer))

    def _tell(self, peer: PeerId, links: Sequence[Link], round_: LocalRound) -> None:
        """Sends our reports, but only once our copy is taken, since a report offers that copy."""
        if round_.stage is not BlendStage.TAKING:
            self.node.send(peer, Mixing(tuple(links)))

    def _fetched(self, event: events.MixFetched) -> None:
        round_ = self._round_of(event.mix)
        if round_:
            round_.links.fetched(event.peer, self.node.now)
            self._tell(event.peer, [round_.links.link(event.peer)], round_)
            self._advance(round_)

    def _failed(self, event: events.MixFailed) -> None:
        if event.hostile:
            self.node.refuse(event.reason, event.peer)
        round_ = self._round_of(event.mix)
        if round_:
            round_.links.failed(event.peer, sentence(event.reason), event.hostile)
            self._advance(round_)

    def _round_of(self, mix: MixId) -> LocalRound | None:
        round_ = self.rounds[mix.fragment]
        return round_ if round_ and round_.links.mix == mix else None

    def _time_out_partners(self, register: FragmentProgress, round_: LocalRound) -> None:
        """Gives up on partners that are gone, or still silent when the next round is due."""
        links = round_.links
        is_late = self._has_done_period(register)
        for peer in links.waiting_for():
            if not self.node.is_alive(peer) or (is_late and not links.is_arriving(peer)):
                links.give_up(peer, "it did not come in time")
        self._advance(round_)

    def _advance(self, round_: LocalRound) -> None:
        """Once all exchanges are settled, blends those that count, or drops the round."""
        if round_.stage is not BlendStage.SWAPPING or round_.links.waiting_for():
            return
        mix = round_.links.mix
        row = round_.links.whole()
        if row.partners:
            round_.stage = BlendStage.BLENDING
            self.node.do(BlendValues(mix.fragment, mix.round, row))
        else:
            self.rounds[mix.fragment] = None

    # ---------------------------------------------------------------- what the learner has done

    def _taken(self, event: events.ValuesTaken) -> None:
        round_ = self.rounds[event.fragment]
        if round_ and round_.links.mix.round == event.round and round_.stage is BlendStage.TAKING:
            round_.stage = BlendStage.SWAPPING
            for peer in round_.links.partners:
                self._tell(peer, [round_.links.link(peer)], round_)
                self._fetch(round_, peer)

    def _ended(self, event: events.ValuesBlended | events.ValuesLost) -> None:
        round_ = self.rounds[event.fragment]
        if round_ and round_.links.mix.round == event.round:
            self.rounds[event.fragment] = None
            if isinstance(event, events.ValuesBlended):
                self.mixed += 1

    def installed(self, fragment: int) -> None:
        """Forgets the fragment's round, since the learner has received a new state."""
        self.rounds[fragment] = None
        self._mixed_at[fragment] = 0

    def learner_stopped(self) -> None:
        """Forgets all rounds, since the values that they were to blend are gone."""
        for fragment in range(len(self.rounds)):
            self.installed(fragment)
