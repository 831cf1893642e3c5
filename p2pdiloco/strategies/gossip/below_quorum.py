"""Mixes the learners' values by gossip while the swarm is below its quorum.

Nothing is committed below the quorum, and nothing is made up: anchors, momenta and lineage stay as
they are, counters are kept, and every token stays pending. Only the learners' own values move
towards each other, a fragment after each H steps, so that waiting members do not drift apart:

    TAKING      a copy of the learner's values is taken; it steps on
    SWAPPING    partners swap these copies
    BLENDING    the learner adds the weighted differences to what it has by then

When the quorum returns, contributions are made as usual from the blended values, so there is still
one lineage. Partners must have the same anchor. A round takes its number from its initiator.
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
from p2pdiloco.protocol.wire import Link, Mixing
from p2pdiloco.strategies.gossip.pair_exchange import PairExchanges
from p2pdiloco.strategies.gossip.topology import PAIRS

LOST_S = 10.0
"""Gossip starts after this long without a quorum, which outlasts a member's restart."""
ROUNDS_LEAP_MAX = 2**20
"""The largest jump in rounds that is accepted. A restarted node counts from 0, but a swarm would
take months to count this far, and larger jumps could exhaust the number range."""


class BlendStage(Enum):
    TAKING = "taking"
    SWAPPING = "swapping"
    BLENDING = "blending"


@dataclass(slots=True)
class LocalRound:
    links: PairExchanges
    stage: BlendStage = BlendStage.TAKING


class BelowQuorum:
    """Runs this node's blending rounds. `active` says whether the swarm is below the quorum."""

    def __init__(self, node: CoreState):
        self.node = node
        self.active = False
        self._short_since: float | None = None
        num = len(node.registers)
        self.rounds: list[LocalRound | None] = [None] * num
        self.mixed = 0
        """Rounds that ended with a partner's values."""
        self._next_round = [0] * num
        self._mixed_at = [0] * num
        """Steps since receipt when the fragment was mixed last."""

    def beat(self) -> None:
        """Starts due rounds and repeats open exchanges, once per heartbeat."""
        self._update_active()
        for register in self.node.registers:
            if round_ := self.rounds[register.index]:
                self._time_out_partners(register, round_)
                for peer in round_.links.waiting_for():
                    self._tell(peer, [round_.links.link(peer)], round_)
            elif self._is_due(register):
                self._begin(register, self._next_round[register.index])

    def _update_active(self) -> None:
        node, quorum = self.node, self.node.config.times.quorum
        if not (node.ready and node.lacks_quorum):
            self._short_since = None
        elif self._short_since is None:
            self._short_since = node.now
        was, since = self.active, self._short_since
        self.active = since is not None and node.now >= since + LOST_S
        if self.active and not was:
            node.note(
                f"fewer members than the quorum of {quorum}: nothing is merged; learners' values "
                f"are mixed by gossip until more are back"
            )
        elif was and not self.active:
            node.note("the quorum is back: merging again")

    def _is_due(self, register: FragmentProgress) -> bool:
        node, p = self.node, register.index
        here = node.learner_alive and register.installed == register.version
        steps = register.steps - self._mixed_at[p]
        return self.active and here and steps >= node.config.times.inner_steps

    def _begin(self, register: FragmentProgress, number: int) -> None:
        node, p = self.node, register.index
        members = [node.me, *(m for m in node.ready_peers if self._has_same_anchor(register, m))]
        row = PAIRS(node.me, members, number, f"{node.config.run_id}/{p}")
        self._next_round[p], self._mixed_at[p] = number + 1, register.steps
        if row.partners:
            links = PairExchanges(MixId(p, number, "local"), row, node.now)
            self.rounds[p] = LocalRound(links)
            node.do(TakeValues(p, number, register.version, links.partners))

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
        """Takes a partner's message. Raises PeerError for parts that only pure gossip has."""
        if any(told.part != "local" for told in message.links):
            raise PeerError("it sent a round of gossip, but this run has synchronizers")
        answers = [link for told in message.links for link in self._link(sender, told)]
        if answers:
            self.node.send(sender, Mixing(tuple(answers)))

    def _link(self, sender: PeerId, told: Link) -> Sequence[Link]:
        """Returns the answer to a partner, if any. Raises PeerError for a fragment unknown here."""
        self.node.check_fragment(told.fragment)
        p = told.fragment
        round_ = self.rounds[p]
        if round_ is None and self._joins(sender, told):
            self._begin(self.node.registers[p], told.round)
            round_ = self.rounds[p]
        if round_ and round_.links.mix.round == told.round and sender in round_.links.partners:
            answer = round_.links.heard(sender, told)
            self._fetch(round_, sender)
            self._advance(round_)
            is_ready = round_.stage is not BlendStage.TAKING
            return [round_.links.link(sender)] if answer and is_ready else []
        return [] if told.stage in ("whole", "void") else [told._replace(stage="void")]

    def _joins(self, sender: PeerId, told: Link) -> bool:
        """Whether to begin the round that a partner is in: our own would come soon anyhow."""
        register, first = self.node.registers[told.fragment], self._next_round[told.fragment]
        near = first <= told.round < first + ROUNDS_LEAP_MAX
        here = register.installed == register.version and self.node.learner_alive
        has_stepped = register.steps > self._mixed_at[told.fragment]
        is_ready = self.active and near and here and has_stepped
        return is_ready and self._has_same_anchor(register, sender)

    def _fetch(self, round_: LocalRound, peer: PeerId) -> None:
        is_swapping = round_.stage is BlendStage.SWAPPING
        if is_swapping and round_.links.wants(peer) and self.node.may_ask(peer):
            round_.links.ask(peer)
            self.node.do(FetchMix(round_.links.mix, peer))

    def _tell(self, peer: PeerId, links: Sequence[Link], round_: LocalRound) -> None:
        if round_.stage is not BlendStage.TAKING:
            self.node.send(peer, Mixing(tuple(links)))

    def _fetched(self, event: events.MixFetched) -> None:
        if round_ := self._round_of(event.mix):
            round_.links.fetched(event.peer, self.node.now)
            self._tell(event.peer, [round_.links.link(event.peer)], round_)
            self._advance(round_)

    def _failed(self, event: events.MixFailed) -> None:
        if event.hostile:
            self.node.refuse(event.reason, event.peer)
        if round_ := self._round_of(event.mix):
            round_.links.failed(event.peer, sentence(event.reason), event.hostile)
            self._advance(round_)

    def _round_of(self, mix: MixId) -> LocalRound | None:
        round_ = self.rounds[mix.fragment]
        return round_ if round_ and round_.links.mix == mix else None

    def _time_out_partners(self, register: FragmentProgress, round_: LocalRound) -> None:
        """Gives up partners that are dead, or still silent when the next round is due."""
        node, links = self.node, round_.links
        steps = register.steps - self._mixed_at[register.index]
        late = steps >= node.config.times.inner_steps
        for peer in links.waiting_for():
            if not node.is_alive(peer) or (late and not links.is_arriving(peer)):
                links.give_up(peer, "it did not come in time")
        self._advance(round_)

    def _advance(self, round_: LocalRound) -> None:
        if round_.stage is not BlendStage.SWAPPING or round_.links.waiting_for():
            return
        mix, row = round_.links.mix, round_.links.whole()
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
            self.mixed += isinstance(event, events.ValuesBlended)

    def installed(self, fragment: int) -> None:
        """Forgets the fragment's round, since the learner has received a new state."""
        self.rounds[fragment], self._mixed_at[fragment] = None, 0

    def learner_stopped(self) -> None:
        for p in range(len(self.rounds)):
            self.installed(p)
