"""Factored gossip: two mixes and a private outer step in place of a merge.

This module has the arithmetic of gossip, in which there is no synchronizer and each node keeps a
model of its own. It averages its vectors with those of its partners, weighted by its `Row` of the
mixing matrix. `Part` and `end_tensors` let the second mix cover only some of the tensors.

The method is Factored Gossip DiLoCo (arXiv 2606.22768). Each node, or worker i, starts a round with
the parameters theta_i and its own outer momentum s_i:

    A_i   = Mix1({theta_j})_i        parameters at the start of the round, mixed while it trains
    D_i   = theta_i - local_i        after H inner steps
    D~_i  = Mix2({D_j})_i            outer gradients, mixed while it waits
    theta_i, s_i <- Nesterov(A_i, s_i, D~_i)          (outer.py)

Nothing is stale: each outer gradient is applied in the round that computed it, only the base that
it is added to is an average of starts. Either mix may be absent (the identity) and either may lose
partners. Momentum is never averaged: the paper saw periodic loss spikes from that. If Mix2 is the
exact average of all, every theta_i is the same, Mix1 has nothing to do, and the round is DiLoCo.

This form is not checked against the paper's appendix A; it follows from its text and its bound
on disagreement, which the tests check. How a failed partner counts is our choice: as the identity,
see `strategies/gossip/topology.py`.

Unlike replicas under a synchronizer, workers that gossip differ by design, so sums here need not be
the same to the last bit everywhere; those of one group of Mix2 are, since they add in one order.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from p2pdiloco.optim.fragments import Fragment, TensorSlot, lay_out
from p2pdiloco.optim.merge import MergeRule, Vector, merge
from p2pdiloco.optim.outer import nesterov_step
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.mixing_plan import Row

SHALLOW_LAYERS = 2
"""The number of layers that Mix2 needs besides the embedding and the head. Together, these tensors
are 43 % of the paper's model."""


@dataclass(frozen=True, slots=True)
class WorkerState:
    """A worker's state of one fragment between two rounds."""

    start: Vector
    momentum: Vector


@dataclass(frozen=True, slots=True)
class Exchanged:
    """The two vectors of an exchange, as their receivers decoded them."""

    theirs: Vector
    mine: Vector


def mix_parameters(
    own: Vector, row: Row, exchanged: Mapping[PeerId, Exchanged], step: float = 1.0
) -> Vector:
    """Computes Mix1: own + step sum_j w_j (theirs_j - mine_j), over the successful exchanges.

    `step` is the share of the way to the weighted average that the mix goes.

    Writing the mix as a sum of differences has three benefits. Parameters that agree stay unchanged
    to the last bit. A missing partner acts as the identity. And the sum over all workers is
    preserved under any codec, because one partner adds exactly what the other subtracts.
    """
    mixed = own.copy()
    for partner, weight in row.partners.items():
        if partner in exchanged:
            link = exchanged[partner]
            mixed += np.float32(step * weight) * (link.theirs - link.mine)
    return mixed


def mix_gradients(
    me: PeerId, gradients: Mapping[PeerId, Vector], row: Row, fragment: Fragment, rule: MergeRule
) -> Vector:
    """Computes Mix2: merges our outer gradient with those that arrived, by the row's weights.

    The rule `mean` is the paper's doubly stochastic mix. The rule `rda` preserves the length of one
    worker's outer gradient (see `rda`), and so does not preserve the workers' mean. Vectors are
    added in the order of the peer ids, so workers that hold the same vectors get the same bits.
    """
    row = row.without([peer for peer in row.partners if peer not in gradients])
    weights = {me: row.own, **row.partners}
    present = sorted(weights)
    return merge(
        [gradients[peer] for peer in present], [weights[peer] for peer in present], fragment, rule
    )


def finish_round(
    state: WorkerState,
    mixed_start: Vector,
    mixed_gradient: Vector,
    learning_rate: float,
    momentum_factor: float,
) -> WorkerState:
    """Takes the outer step from the mixed start, with the worker's own momentum."""
    start, momentum = nesterov_step(
        mixed_start, state.momentum, mixed_gradient, learning_rate, momentum_factor
    )
    return WorkerState(start, momentum)


@dataclass(frozen=True, slots=True)
class Continuation:
    """The outer step of a round without a Mix2, prepared while the learner is still training.

    The outer gradient is then start - local, where `local` is the learner's values at the end of
    the round. The result of `finish_round` is therefore affine in `local`:

        theta' = A - lr (D + mu s')                     with s' = mu s + D,  D = theta - local
               = [A - lr (1 + mu) theta - lr mu^2 s]  +  lr (1 + mu) local
               =  base                                +  share       local

    So a learner that holds `base` continues from theta' at the boundary where its round ends: it
    pauses for one multiplication, and no step is taken from a value that is then overwritten.
    """

    base: Vector
    share: float

    @classmethod
    def of(
        cls, state: WorkerState, mixed_start: Vector, learning_rate: float, momentum_factor: float
    ) -> Continuation:
        """Computes the continuation of the round that starts from `state`."""
        lr = np.float32(learning_rate)
        mu = np.float32(momentum_factor)
        share = lr * (np.float32(1) + mu)
        base = mixed_start - share * state.start
        base -= lr * mu * mu * state.momentum
        return cls(base, float(share))

    def start(self, local: Vector) -> Vector:
        """Returns theta', the start of the next round. Every machine computes the same bits."""
        start = np.multiply(local, np.float32(self.share))
        return np.add(start, self.base, out=start)

    def finish(self, state: WorkerState, local: Vector, momentum_factor: float) -> WorkerState:
        """Returns the worker's state after the round that ended at `local`."""
        momentum = np.float32(momentum_factor) * state.momentum + (state.start - local)
        return WorkerState(self.start(local), momentum)


def end_tensors(slots: Iterable[TensorSlot]) -> frozenset[str]:
    """Returns the names of the tensors that Mix2 needs: embedding, untied head and first layers.

    `slots` must cover the whole model. A tensor's layer is the first number between dots in its
    name, as in `model.layers.0.mlp.up_proj.weight`.
    """
    slots = list(slots)
    layers = (_layer(slot) for slot in slots)
    numbers = sorted({number for number in layers if number is not None})
    shallow = numbers[:SHALLOW_LAYERS]
    return frozenset(slot.name for slot in slots if slot.is_embedding or _layer(slot) in shallow)


def _layer(slot: TensorSlot) -> int | None:
    """Returns the number of the tensor's layer, or None for an embedding or a name without one."""
    match = re.search(r"(?:^|\.)(\d+)\.", slot.name)
    return int(match[1]) if match and not slot.is_embedding else None


@dataclass(frozen=True, slots=True)
class Part:
    """A subset of a fragment's tensors, which is sent as one vector."""

    layout: Fragment
    spans: tuple[slice, ...]
    """The tensors' places in the whole fragment's vector."""

    def take(self, whole: Vector) -> Vector:
        """Returns a copy of this part of the vector `whole`, as float32[layout.size]."""
        # numpy cannot concatenate an empty list, so an empty part is an empty slice.
        return np.concatenate([whole[span] for span in self.spans] or [whole[:0]])

    def put(self, whole: Vector, part: Vector) -> Vector:
        """Returns a copy of `whole` in which this part has the values `part`."""
        result = whole.copy()
        for slot, span in zip(self.layout.slots, self.spans, strict=True):
            result[span] = part[slot.span]
        return result


def complete_mix(
    gossiped: Vector,
    row: Row,
    starts: Mapping[PeerId, Exchanged],
    differences: Mapping[PeerId, Exchanged],
    part: Part,
    step: float,
) -> Vector:
    """Mix2 with the partners of Mix1: the mean of the workers' results of the round, f32 [n].

    The paper's round, with one matrix W for both mixes and no momentum, gives worker i

        sum_j w_ij (theta_j - lr D_j)  =  sum_j w_ij y_j

    where y_j is the result of worker j's own outer step. The paper sends D_j. We send y_j - c_j,
    where c_j is the copy of theta_j that the partner holds after Mix1. That difference is the outer
    step, plus whatever a sparse Mix1 has not delivered yet. Unlike in the paper, each worker's
    momentum takes in its own outer gradient, and not the mixed one.

    `gossiped` is the result of the round without a Mix2, in which Mix1 went the share `step` of the
    way. `starts` has the copies c, f32 [n]. `differences` has y - c on the tensors of `part`, and
    only those tensors change. What one end of an exchange adds, the other takes away.
    """
    copies = {
        partner: Exchanged(part.take(link.theirs), part.take(link.mine))
        for partner, link in starts.items()
    }
    # The first call goes the rest of Mix1's way, and the second mixes what was added to the copies.
    mixed = mix_parameters(part.take(gossiped), row, copies, 1 - step)
    mixed = mix_parameters(mixed, row, differences)
    return part.put(gossiped, mixed)


def part_of(fragment: Fragment, names: Collection[str]) -> Part:
    """Returns the part of `fragment` whose tensors are among `names`. The part may be empty."""
    chosen = [slot for slot in fragment.slots if slot.name in names]
    return Part(lay_out(fragment.index, chosen), tuple(slot.span for slot in chosen))
