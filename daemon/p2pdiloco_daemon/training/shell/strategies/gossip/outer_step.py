"""The arithmetic that ends a round of gossip. It runs in the worker thread.

During a round, partners exchange the parameters from which it started (Mix1). At its end they may
exchange outer gradients too (Mix2). To *cut* a round is to stop the learner and encode our side of
Mix2. A `Swap` holds our vector and the partners' vectors of one such exchange.
"""

from math import sqrt

import numpy as np

from p2pdiloco.compress.codec import decode, encode
from p2pdiloco.compress.error_feedback import candidate_of
from p2pdiloco.optim.fragment_state import FragmentState, make_finite_state, verify_digest
from p2pdiloco.optim.merge import Vector, norm
from p2pdiloco.optim.mixing import (
    Continuation,
    WorkerState,
    complete_mix,
    finish_round,
    mix_gradients,
    mix_parameters,
)
from p2pdiloco.optim.replica import Replica, StaleBaseError
from p2pdiloco.protocol.actions import CutRound, FinishRound
from p2pdiloco.protocol.ids import MixId, PeerId
from p2pdiloco_daemon.training.shell.strategies.gossip.vectors import MixSettings, Swap, Vectors


class GossipOuterStep:
    """Computes the state with which the next round starts. Each way to do so has two steps:

    without a Mix2                  `continuation`, then `finish`
    Mix2 of outer gradients         `cut`, then `finish_cut`
    Mix2 with the partners of Mix1  `cut_for_partners`, then `finish_with_partners`

    `average` instead ends the whole run, with the mean of the members' final models.
    """

    def __init__(self, replica: Replica, vectors: Vectors, settings: MixSettings) -> None:
        self._replica = replica
        self._vectors = vectors
        self._settings = settings
        self._cuts: dict[int, tuple[Vector, Vector | None]] = {}
        """For each fragment that `cut` has encoded: our outer gradient, and the next error buffer.
        With `keeps_rest`, the values that were sent are already taken out of that gradient."""
        self._errors: dict[int, tuple[int, Vector]] = {}
        """By fragment: the version that our last Mix2 led to, and the rest that is still unsent.
        That rest does not apply to another version, such as one fetched from a partner."""
        self._distances: dict[int, tuple[float, float]] = {}
        """For each fragment: the mean squared distance to our partners, and our squared norm."""

    @property
    def distance(self) -> tuple[float, float] | None:
        """The root mean square distance to the latest partners, and its ratio to our norm."""
        if not self._distances:
            return None
        fragments = list(self._distances.values())  # The worker thread may add to the dict.
        apart = sum(distance for distance, _ in fragments)
        length = sum(own for _, own in fragments)
        return sqrt(apart), sqrt(apart / length) if length else 0.0

    def continuation(self, action: FinishRound) -> Continuation:
        state, mixed = self._mixed_start(action)
        settings = self._settings
        rate = (action.outer_learning_rate or settings.learning_rate) * settings.unmixed_scale
        return Continuation.of(_as_worker_state(state), mixed, rate, settings.momentum)

    def finish(
        self, action: FinishRound, continuation: Continuation, local: Vector
    ) -> FragmentState:
        state = self._base(action)
        after = continuation.finish(_as_worker_state(state), local, self._settings.momentum)
        return make_finite_state(state, action.version, after.start, after.momentum)

    def cut(self, mix: MixId, local: Vector, partners: tuple[PeerId, ...]) -> Swap:
        """Encodes the outer gradient. We mix it as decoded, so that the whole group agrees."""
        start = self._vectors.offered(MixId(mix.fragment, mix.round, "start")).own
        wire = self._settings.outer_wire
        part = self._settings.outer_parts[mix.fragment]
        gradient = start - local
        candidate = self._with_error(mix, part.take(gradient))
        payload = encode(candidate, wire, self._settings.density)
        own = decode(payload, part.layout.size, wire)
        if self._settings.keeps_rest:
            gradient = part.put(gradient, candidate - own)
        next_error = candidate - own if self._settings.error_decay else None
        self._cuts[mix.fragment] = gradient, next_error
        swap = Swap(mix, own, partners)
        for peer in partners:
            swap.prepare(peer, payload, own)
        return swap

    def finish_cut(self, action: FinishRound) -> FragmentState:
        """Merges the outer gradients that have arrived, and takes the outer step with them."""
        p = action.fragment
        settings = self._settings
        state, mixed = self._mixed_start(action)
        swap = self._vectors.offered(MixId(p, action.round, "outer"))
        assert action.outers
        part = settings.outer_parts[p]
        gradients = {settings.me: swap.own, **swap.theirs}
        mixed_part = mix_gradients(
            settings.me, gradients, action.outers, part.layout, settings.merge_rule
        )
        unmixed, error = self._cuts.pop(p)
        unmixed *= np.float32(settings.unmixed_scale)
        if settings.keeps_rest:
            mixed_part += part.take(unmixed)
        gradient = part.put(unmixed, mixed_part)
        rate = action.outer_learning_rate or settings.learning_rate
        after = finish_round(_as_worker_state(state), mixed, gradient, rate, settings.momentum)
        finished = make_finite_state(state, action.version, after.start, after.momentum)
        if error is not None:
            self._errors[p] = action.version, error
        return finished

    def cut_for_partners(self, action: CutRound, local: Vector) -> Swap:
        """Encodes for each partner how the result of our own outer step differs from the copy of
        our start that it holds. The swap keeps our outer gradient as `own`."""
        settings = self._settings
        part = settings.outer_parts[action.fragment]
        state = self._base(action)
        starts = self._vectors.offered(MixId(action.fragment, action.round, "start"))
        gradient = state.anchor - local
        rate = action.outer_learning_rate or settings.learning_rate
        result = finish_round(
            _as_worker_state(state), state.anchor, gradient, rate, settings.momentum
        ).start
        swap = Swap(MixId(action.fragment, action.round, "outer"), gradient, action.partners)
        for peer in action.partners:
            difference = part.take(result - starts.arrived.get(peer, starts.own))
            payload = encode(difference, settings.outer_wire, action.density)
            swap.prepare(peer, payload, decode(payload, difference.size, settings.outer_wire))
        return swap

    def finish_with_partners(self, action: FinishRound) -> FragmentState:
        """Ends the round as without a Mix2, and then averages with the partners that completed
        Mix2."""
        assert action.outers
        settings = self._settings
        state, mixed = self._mixed_start(action)
        starts = self._vectors.offered(MixId(action.fragment, action.round, "start"))
        outers = self._vectors.offered(MixId(action.fragment, action.round, "outer"))
        rate = action.outer_learning_rate or settings.learning_rate
        gossiped = finish_round(_as_worker_state(state), mixed, outers.own, rate, settings.momentum)
        start = complete_mix(
            gossiped.start,
            action.outers,
            starts.exchanged(),
            outers.exchanged(),
            settings.outer_parts[action.fragment],
            settings.mix_step,
        )
        return make_finite_state(state, action.version, start, gossiped.momentum)

    def average(self, action: FinishRound) -> FragmentState:
        """Returns the mean of the members' final models, which the last mix has exchanged.

        Every vector, even our own, is decoded from its payload and added in the order of the peer
        ids. Members that have the same payloads thus get identical results.
        """
        state = self._base(action)
        wire = self._settings.last_wire
        verify_digest(state)
        assert wire
        theirs = self._vectors.offered(MixId(action.fragment, 0, "local")).payloads
        if not theirs.keys() >= action.starts.partners.keys():
            raise StaleBaseError(f"the last mix of fragment {action.fragment} is incomplete")
        payloads = {**theirs, self._settings.me: encode(state.anchor, wire)}
        members = sorted([self._settings.me, *action.starts.partners])
        mean = np.zeros(state.anchor.size, np.float32)
        for member in members:
            mean += decode(payloads[member], mean.size, wire)
        mean /= np.float32(len(members))
        return make_finite_state(state, action.version, mean, np.zeros_like(mean))

    def _with_error(self, mix: MixId, gradient: Vector) -> Vector:
        """Adds what the previous round's Mix2 left unsent, if this round follows from that one."""
        match self._errors.get(mix.fragment):
            case (version, error) if version == mix.round:
                return candidate_of(error, gradient, self._settings.error_decay)
        return gradient

    def _mixed_start(self, action: FinishRound) -> tuple[FragmentState, Vector]:
        """Returns the round's state and the result of its Mix1, and notes the disagreement."""
        state = self._base(action)
        exchanged = self._vectors.offered(MixId(action.fragment, action.round, "start")).exchanged()
        verify_digest(state)
        counted = [exchanged[peer] for peer in action.starts.partners if peer in exchanged]
        if counted:
            apart = sum(norm(link.theirs - link.mine) ** 2 for link in counted) / len(counted)
            self._distances[action.fragment] = apart, norm(state.anchor) ** 2
        return state, mix_parameters(
            state.anchor, action.starts, exchanged, self._settings.mix_step
        )

    def _base(self, action: CutRound | FinishRound) -> FragmentState:
        state = self._replica.state(action.fragment)
        if state is None or state.version != action.round:
            raise StaleBaseError(f"fragment {action.fragment} is no longer in round {action.round}")
        return state


def _as_worker_state(state: FragmentState) -> WorkerState:
    return WorkerState(state.anchor, state.momentum)
