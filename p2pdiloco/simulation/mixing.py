"""Simulates gossip's actions: exchanging, mixing and installing vectors.

A vector is represented by one number, and an outer gradient by a draw of unit noise. That is enough
to see whether mixing preserves the members' sum, and how far they drift apart.

A round has up to two mixes, which a `MixId` names by its part:

    "start"  Mix1: partners average their parameters of the round's start, while they train.
    "outer"  Mix2: the round is *cut*, which blocks the learner, and outer gradients are averaged.

The part "local" has a member's current values. It serves the last mix, which ends the run, and a
quorum run that gossips while it lacks its quorum.
"""

import statistics
from collections import Counter
from dataclasses import dataclass
from functools import partial

from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import MixId, PeerId
from p2pdiloco.protocol.mixing_plan import Row
from p2pdiloco.simulation.disk import SNAPSHOTS_KEPT, Snapshot, State, digest
from p2pdiloco.simulation.machine import ENCODE_S, Machine, Offer
from p2pdiloco.simulation.runtime import Runtime

MIX_S = 0.02
IDLE_TIMEOUT_S = 10.0
"""The silence after which the daemon's client gives up on any transfer."""


@dataclass(frozen=True, slots=True)
class VectorLoss:
    """The loss of a share of the vectors that go from `senders` to `receivers`."""

    senders: tuple[PeerId, ...]
    receivers: tuple[PeerId, ...]
    share: float
    is_silent: bool = False
    """Whether the receiver must time out. Otherwise the connection is reset."""


class Mixings:
    """Executes the gossip actions of a world's nodes.

    `values` maps each state's digest to its value, which is 0 at genesis. `counted` records which
    partners counted each exchange, and when.
    """

    def __init__(self, world: Runtime):
        self.world = world
        self.values: dict[str, float] = {}
        self.counted: dict[tuple[MixId, frozenset[PeerId]], dict[PeerId, float]] = {}
        self.last_mixed: dict[tuple[PeerId, int], float] = {}
        self.averaged: dict[tuple[PeerId, int], frozenset[PeerId]] = {}
        """For each member and fragment, the members whose mean it has taken in the last mix."""
        self.losses: list[VectorLoss] = []
        self.false_merges: list[tuple[PeerId, MixId]] = []
        """The rounds in which a ledger counted tokens as merged, although no vector had left."""
        self._lost: set[tuple[MixId, frozenset[PeerId]]] = set()
        """The exchanges of Mix1 in which `losses` took a vector."""
        self._delivered: set[tuple[PeerId, int, int]] = set()
        """The sender, fragment and round of each vector that has arrived."""

    def value(self, state: State) -> float:
        return self.values.get(state.digest, 0.0)

    def open(self, machine: Machine, action: actions.OpenMix) -> None:
        """Offers the state to the partners, at the start of a round or in the last mix."""
        state = machine.replica[action.mix.fragment]
        is_last = action.mix.part == "local"
        assert state, (machine.name, action)
        assert is_last or state.version == action.mix.round, (machine.name, action, state)
        self._offer(machine, Offer(action.mix, action.partners, self.value(state)))
        p = action.mix.fragment
        machine.received = {key: v for key, v in machine.received.items() if key[0].fragment != p}

    @staticmethod
    def _offer(machine: Machine, offer: Offer) -> None:
        machine.offers[offer.mix.fragment, offer.mix.part] = offer

    # ---------------------------------------------------------------- fetching

    def fetch(
        self, machine: Machine, mix: MixId, peer: PeerId, idle_timeout_s: float | None = None
    ) -> None:
        world = self.world
        loss = self._draw_loss(peer, machine.name)
        if loss is None:
            world.download(machine, peer, lambda: self._arrives(machine, mix, peer))
            return
        if mix.part == "start":
            self._lost.add((mix, frozenset((machine.name, peer))))
        fail = partial(world.handle, machine, events.MixFailed(mix, peer, "lost", is_lost=True))
        if loss.is_silent:
            world.soon(machine, min(IDLE_TIMEOUT_S, idle_timeout_s or IDLE_TIMEOUT_S), fail)
        else:
            world.download(machine, peer, fail)

    def _draw_loss(self, sender: PeerId, receiver: PeerId) -> VectorLoss | None:
        for loss in self.losses:
            applies = sender in loss.senders and receiver in loss.receivers
            if applies and self.world.rng.random() < loss.share:
                return loss
        return None

    def _arrives(self, machine: Machine, mix: MixId, peer: PeerId) -> None:
        other = self.world.reaches(machine, peer)
        offer = other.offers.get((mix.fragment, mix.part)) if other else None
        answer: events.Event = events.MixFetched(mix, peer)
        if not other:
            answer = events.MixFailed(mix, peer, "unreachable", is_lost=True)
        elif not offer or offer.mix != mix or machine.name not in offer.partners:
            answer = events.MixFailed(mix, peer, "no such vector")
        elif other.lying:
            answer = events.MixFailed(mix, peer, "values that are not finite", hostile=True)
        else:
            machine.received[mix, peer] = offer.value
            self._delivered.add((peer, mix.fragment, mix.round))
        self.world.handle(machine, answer)

    # ---------------------------------------------------------------- ending a round

    def end(self, machine: Machine, action: actions.CutRound | actions.FinishRound) -> None:
        """Ends a round at the learner's next step boundary, or at once if it is blocked. The last
        mix does not need the learner."""
        learner = machine.learner
        p = action.fragment
        if isinstance(action, actions.FinishRound) and action.is_last:
            self._average(machine, action)
        elif isinstance(action, actions.FinishRound) and p in learner.cut and learner.alive:
            self._finish_cut(machine, action)
        elif learner.alive or machine.has_unheard_death:
            # As in the daemon, a round fails only after the node has heard of its learner's death.
            learner.ending[p] = action
        else:
            self.fail(machine, action)

    def fail(self, machine: Machine, action: actions.CutRound | actions.FinishRound) -> None:
        failed = events.RoundUnfinished(action.fragment, action.round, "the learner died")
        self.world.handle(machine, failed)

    def reached(self, machine: Machine, action: actions.CutRound | actions.FinishRound) -> None:
        """Cuts or finishes the round now that the learner is at a step boundary."""
        world = self.world
        p = action.fragment
        outer = world.rng.gauss(0, 1)
        if isinstance(action, actions.CutRound):
            machine.learner.cut.add(p)
            cut = events.RoundCut(p, action.round)
            mix = MixId(p, action.round, "outer")
            self._offer(machine, Offer(mix, action.partners, outer))
            world.compute(machine, ENCODE_S, lambda: world.handle(machine, cut))
            return
        state = self._outer_step(machine, action, outer)
        tokens = machine.learner.go_on_from(p, state)
        world.handle(machine, events.FragmentInstalled(p, state.version, tokens))
        world.compute(machine, MIX_S, lambda: self._store(machine, action, state))

    def _finish_cut(self, machine: Machine, action: actions.FinishRound) -> None:
        p = action.fragment
        learner = machine.learner
        outer = machine.offers[p, "outer"].value
        state = self._outer_step(machine, action, outer)
        life = learner.life

        def resume() -> None:
            if learner.life != life or not learner.alive:
                self.fail(machine, action)
                return
            tokens = learner.go_on_from(p, state)
            self.world.handle(machine, events.FragmentInstalled(p, state.version, tokens))
            self._store(machine, action, state)
            self.world.resume_learner(machine)

        self.world.compute(machine, MIX_S, resume)

    def _average(self, machine: Machine, action: actions.FinishRound) -> None:
        """Ends the last mix. Members that have the same vectors get the same state."""
        p = action.fragment
        mix = MixId(p, 0, "local")
        values = {peer: machine.received[mix, peer] for peer in action.starts.partners}
        values[machine.name] = machine.offers[p, "local"].value
        state = State(action.version, digest("mean", p, action.version, *sorted(values.items())))
        self.values[state.digest] = statistics.fmean(values.values())
        self.averaged[machine.name, p] = frozenset(values)
        self.world.compute(machine, MIX_S, lambda: self._store(machine, action, state))

    def _outer_step(self, machine: Machine, action: actions.FinishRound, outer: float) -> State:
        """Returns the state after a plain outer step with learning rate 1."""
        p = action.fragment
        before = machine.replica[action.fragment]
        assert before and before.version == action.round, (machine.name, action, before)
        start = MixId(p, action.round, "start")
        value = self.value(before) + self._mixed(machine, start, action.starts)
        if action.outers:
            outer += self._mixed(machine, MixId(p, action.round, "outer"), action.outers)
        state = State(action.version, digest("mixed", machine.name, before.digest, value, outer))
        self.values[state.digest] = value - outer
        return state

    def _mixed(self, machine: Machine, mix: MixId, row: Row) -> float:
        """Returns the weighted sum of the partners' differences from our value."""
        mine = machine.offers[mix.fragment, mix.part].value
        for peer in row.partners:
            pair = frozenset((machine.name, peer))
            self.counted.setdefault((mix, pair), {})[machine.name] = self.world.now
        return sum(w * (machine.received[mix, p] - mine) for p, w in row.partners.items())

    def _store(self, machine: Machine, action: actions.FinishRound, state: State) -> None:
        p = action.fragment
        world = self.world
        machine.replica[p] = state
        log = machine.disk.fragments[p]

        def keep() -> None:
            log.snapshots = [*log.snapshots, Snapshot(state, None)][-SNAPSHOTS_KEPT:]

        world.write(machine, keep)
        if action.starts.partners:
            self.last_mixed[machine.name, p] = world.now
        ledger = world.node(machine.name).state.ledger
        merged = ledger.totals().merged
        world.handle(machine, events.RoundFinished(p, state.version, state.digest))
        is_delivered = action.is_last or (machine.name, p, action.round) in self._delivered
        if ledger.totals().merged > merged and not is_delivered:
            self.false_merges.append((machine.name, MixId(p, action.round, "start")))

    # ---------------------------------------------------------------- below the quorum

    def visit(self, machine: Machine, action: actions.TakeValues | actions.BlendValues) -> None:
        """Queues the action for the learner's next step boundary."""
        if not machine.learner.alive:
            self.world.handle(machine, _lost(action))
            return
        machine.learner.visits.append(action)

    def visited(self, machine: Machine, action: actions.TakeValues | actions.BlendValues) -> None:
        """Executes a queued action. Only partners and timing are modelled, not the values."""
        world = self.world
        p = action.fragment
        held = machine.learner.held[p]
        mix = MixId(p, action.round, "local")
        if isinstance(action, actions.TakeValues):
            if not held or held.version != action.version:
                world.handle(machine, _lost(action))
                return
            self._offer(machine, Offer(mix, action.partners, 0.0))
            world.handle(machine, events.ValuesTaken(p, action.round))
            return
        self._mixed(machine, mix, action.row)
        world.handle(machine, events.ValuesBlended(p, action.round))

    # ---------------------------------------------------------------- statistics

    def one_sided(self, since: float, until: float) -> int:
        """Returns how many exchanges of this period only one end counted, with no vector lost."""
        ends = [each for exchange, each in self.counted.items() if exchange not in self._lost]
        return sum(len(each) == 1 and since <= min(each.values()) < until for each in ends)

    def largest_imbalance(self) -> int:
        """Returns how much more often one end of a link has mixed than the other, at most, in the
        exchanges that lost a vector."""
        imbalances: Counter[tuple[int, frozenset[PeerId]]] = Counter()
        for mix, pair in self._lost:
            for name in self.counted.get((mix, pair), ()):
                imbalances[mix.fragment, pair] += 1 if name == min(pair) else -1
        return max(map(abs, imbalances.values()), default=0)

    def spread(self, fragment: int) -> float:
        """Returns the mean squared distance of the running members' states from their mean."""
        states = [machine.replica[fragment] for machine in self.world.learners]
        values = [self.value(state) for state in states if state]
        mean = sum(values) / len(values)
        return sum((value - mean) ** 2 for value in values) / len(values)


def _lost(action: actions.TakeValues | actions.BlendValues) -> events.ValuesLost:
    return events.ValuesLost(action.fragment, action.round, "the learner died or moved on")
