"""The node's copy of the swarm's parameters, and the arithmetic on it.

For each fragment, the replica holds the anchor and the outer optimizer's momentum. A merge passes
through it in three steps:

- A member encodes its outer gradient, the anchor minus its learner's values, as a contribution.
- The synchronizer checks the contributions, merges them, and encodes the result once.
- Every node applies that payload to its anchor with the outer step.

The argument `wire` names a codec. A sparse one sends only the share `density` of the values, and
the rest stays in the member's error buffer for its next contribution. The density `DENSE` asks for
all values. A fragment that `holds_buffers` has state without gradients, such as the statistics of
batch normalization.

Every replica applies the same payloads in the same order and gets the same bits; `state_digest`
detects a divergence. The arithmetic may take seconds, so it runs in one worker thread. States are
immutable, so any thread may read them. They take 8 bytes per parameter, or 4 in a run without
momentum: large ones are processed piece by piece, so that they can live in scratch files.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from random import Random

import numpy as np

from p2pdiloco.compress.codec import (
    EncodedVector,
    Opener,
    OpenPayloads,
    encode_parts,
    is_sparse,
    max_encoded_bytes,
    wire_among,
)
from p2pdiloco.compress.grid import GRID_DENSITY_MIN, GRID_WIRE
from p2pdiloco.compress.norms import norm_of_parts
from p2pdiloco.compress.quantize import WireFormat
from p2pdiloco.compress.sparse import DENSITY_DEFAULT, DENSITY_MAX, DENSITY_MIN
from p2pdiloco.errors import P2PDilocoError, PayloadError
from p2pdiloco.optim.fragment_state import (
    NO_MOMENTUM,
    FragmentState,
    make_state,
    packed_state_bytes,
    verify_digest,
)
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import (
    MergeRule,
    Sliceable,
    Vector,
    Weighting,
    norm,
    share_weight,
    token_weight,
)
from p2pdiloco.optim.merge_rules import merge_payload
from p2pdiloco.optim.outer import OuterStep, write_outer_step
from p2pdiloco.optim.paging import Allocator, Buffer, pieces
from p2pdiloco.optim.robust_merge import RobustMerge, flaw_of_merge, is_declared_norm, robust_merge
from p2pdiloco.optim.screening import cosine_of
from p2pdiloco.optim.vector_pieces import candidates, check_finite, descended, differences
from p2pdiloco.planning import scaling
from p2pdiloco.planning.link_budget import DENSE, merge_density
from p2pdiloco.protocol.signed.lineage import Contributor, GroupRecord, Record
from p2pdiloco.protocol.signed.orders import amendment_of
from p2pdiloco.spec import RunSpec

NORM_RATIO_MAX = 20.0
"""The largest accepted ratio of an outer gradient's norm to its anchor's norm.

Honest ratios reach the low single digits, for a new embedding in its first round. Corrupt data is
usually orders of magnitude larger.
"""

OFFERED_SHARE_MAX = 0.5
"""A learner clips its own outer gradient to this fraction of the norm limit, because hours of
training without a merge can exceed the limit. The margin covers the quantization error."""

ANCHOR_RMS_MIN = 0.01
"""The norm limit assumes that an anchor has at least this RMS, because biases start at zero."""

BUFFER_NORM_MAX = 1e18
"""The norm limit for buffers. They have the scale of the data, which the anchor does not predict,
so the limit only ensures that their squares fit in float32."""

DENSE_WIRE: WireFormat = "int8"
"""The codec for dense payloads in a sparse run: for a dense last merge, and in an RL run whose
links have bandwidth to spare."""


class StaleBaseError(P2PDilocoError):
    """The replica does not hold the version that the caller expected. Ask for the newest again."""


@dataclass(frozen=True, slots=True)
class SparseGradient:
    """An outer gradient plus the decayed error buffer, and the encoded part of that sum to send."""

    candidate: Vector
    sent: EncodedVector

    @property
    def payload(self) -> bytes:
        return bytes(self.sent.payload)


class Replica:
    """Holds this node's newest state of each fragment, and encodes, merges and applies updates."""

    def __init__(
        self,
        fragments: Sequence[Fragment],
        *,
        outer_learning_rate: float,
        outer_momentum: float,
        wire: WireFormat,
        merge_rule: MergeRule,
        paced_inner_steps: int | None = None,
        stores_momentum: bool = True,
        density: float = DENSITY_DEFAULT,
        error_decay: float = 1.0,
        error_lookahead: float = 0.0,
        is_robust: bool = False,
        autoscales: bool = False,
        trend_decay: float = 0.0,
        mixes_codecs: bool = False,
        scales_outer_only: bool = False,
        weighting: Weighting = token_weight,
    ) -> None:
        """Creates a replica that holds no state yet.

        `paced_inner_steps` is H, and is given only in a run whose periods vary.

        `error_decay` is the share of the error buffer that enters the next contribution, and
        `error_lookahead` the share that also stays in the learner's weights.

        With `autoscales`, the outer step grows with the number of members, and the last merge may
        be dense. With `scales_outer_only`, it grows further, because the inner rates do not.

        `trend_decay` is the decay of the outer EMA, a moving average of the merged outer gradients
        that takes the place of the momentum. With 0 there is none.

        With `mixes_codecs`, any payload of a sparse run may be dense, and is applied like a sparse
        payload.
        """
        assert stores_momentum or outer_momentum == trend_decay == 0
        self.fragments = tuple(fragments)
        self.stores_momentum = stores_momentum
        self.is_sparse = is_sparse(wire)
        self.is_robust = is_robust
        self.scratch = Allocator()
        self._outer_learning_rate = outer_learning_rate
        self._outer_momentum = outer_momentum
        self.wire = wire
        self.weighting = weighting
        self._merge_rule = merge_rule
        self._paced_inner_steps = paced_inner_steps
        self._density = density
        self._error_lookahead = error_lookahead
        self._error_decay = error_decay
        self._autoscales = autoscales
        self._scales_outer_only = scales_outer_only
        self._trend_decay = trend_decay
        self.mixes_codecs = mixes_codecs and self.is_sparse
        self._may_be_dense = autoscales or self.mixes_codecs
        self._open_payloads = OpenPayloads()
        self._states: list[FragmentState | None] = [None] * len(self.fragments)

    def state(self, fragment: int) -> FragmentState | None:
        """Returns the fragment's state, or None before its first `put`."""
        return self._states[fragment]

    def anchors(self) -> list[Vector] | None:
        """Returns the anchors of all fragments, or None while any fragment is missing."""
        held = [state.anchor for state in self._states if state]
        return held if len(held) == len(self._states) else None

    def put(self, state: FragmentState) -> None:
        """Makes `state` the fragment's current state. Raises as `check_format` does."""
        self.check_format(state)
        self._states[state.fragment] = state

    def check_format(self, state: FragmentState) -> None:
        """Raises PayloadError unless the state has the sizes that this run expects."""
        size = self.fragments[state.fragment].size
        momentum_size = size if self.stores_momentum else 0
        if state.anchor.shape != (size,) or state.momentum.shape != (momentum_size,):
            raise PayloadError(
                f"a state of {state.anchor.size} values for fragment {state.fragment}; "
                f"expected {size}, {'with' if momentum_size else 'without'} momentum"
            )

    def wire_of(self, fragment: int, density: float | None = None) -> WireFormat:
        """Returns the codec for the fragment's payloads at this density.

        A sparse payload of a high density is a grid. Buffers are sent losslessly and merged by
        plain mean, so that a variance stays positive.
        """
        if self.fragments[fragment].holds_buffers:
            return "float32"
        if density == DENSE and self.is_sparse and self._may_be_dense:
            return DENSE_WIRE
        if self.is_sparse and density and density >= GRID_DENSITY_MIN:
            return GRID_WIRE
        return self.wire

    def _wires_of(self, fragment: int) -> list[WireFormat]:
        """Returns the codecs that a payload of the fragment may have, the usual one first."""
        return [self.wire_of(fragment, density) for density in (None, DENSITY_MAX, DENSE)]

    def open(self, fragment: int, payload: Buffer) -> EncodedVector:
        """Opens a contribution or merge. Raises PayloadError unless the run allows its codec.

        While the caller holds the result, all who open the same buffer share its decoding.
        """
        wire = wire_among(payload, self._wires_of(fragment))
        return self._opener(payload, self.fragments[fragment].size, wire)

    @property
    def _opener(self) -> Opener:
        return EncodedVector if self.scratch.saves_memory else self._open_payloads.open

    def members_of(self, parts: Sequence[Contributor], groups: Sequence[GroupRecord] = ()) -> float:
        """Returns the effective number of members, which scales the outer step and the
        lookahead."""
        if not self._autoscales:
            return 1.0
        return scaling.effective_members(parts, groups)

    def lookahead_after(self, record: Record) -> float:
        """Returns the share of its error buffer that a contributor keeps in its weights after this
        merge."""
        members = self.members_of(record.contributors, record.groups)
        factor = scaling.lookahead_factor(members, self._trend_decay > 0)
        return self._error_lookahead * factor

    def _rule_of(self, fragment: int, density: float | None = None) -> MergeRule:
        """Returns the merge rule, which for buffers is always the plain mean."""
        # A dense last merge is to give the mean of the learners, so it is not normalized.
        is_last = density == DENSE and self._merge_rule == "normalized"
        return "mean" if is_last or self.fragments[fragment].holds_buffers else self._merge_rule

    def state_bytes(self, fragment: int) -> int:
        return packed_state_bytes(self.fragments[fragment].size, self.stores_momentum)

    def payload_bytes_max(self, fragment: int) -> int:
        """Returns the size limit for downloading a contribution or merge of the fragment."""
        size = self.fragments[fragment].size
        return max(max_encoded_bytes(size, wire) for wire in self._wires_of(fragment))

    def encode_outer_gradient(
        self, fragment: int, base_version: int, local: Vector, density: float | None = None
    ) -> bytes:
        """Returns anchor - local, clipped and encoded. `local` was trained from `base_version`.

        Raises StaleBaseError or StateDamagedError as `_base` does. Raises PayloadError if the
        result is not finite.
        """
        base = self._base(fragment, base_version)
        assert local.shape == base.anchor.shape and local.dtype == np.float32
        length = norm_of_parts(differences(base.anchor, local))
        factor = self._clip_factor(length, base)
        clipped = (delta * factor for delta in differences(base.anchor, local))
        return encode_parts(clipped, local.size, self.wire_of(fragment, density), self._density)

    def encode_with_error(
        self,
        fragment: int,
        base_version: int,
        local: Vector,
        error: Iterable[Vector] | None,
        density: float | None = None,
        lookahead: float | None = None,
    ) -> SparseGradient:
        """Works like `encode_outer_gradient`, but first adds the error buffer, given in pieces.

        The share `lookahead` of the buffer is left out, because `local` already contains it. The
        sum is clipped, which bounds the next error buffer.
        """
        base = self._base(fragment, base_version)
        assert local.shape == base.anchor.shape and local.dtype == np.float32
        lengths: list[float] = []
        decay = self._error_decay - (self._error_lookahead if lookahead is None else lookahead)
        # The *candidate* is the sum from which the values to send are chosen.
        parts = candidates(differences(base.anchor, local), error, decay, lengths)
        candidate = self.scratch.collect(parts, local.size)
        factor = self._clip_factor(math.hypot(*lengths), base)
        if factor != 1:
            candidate = self.scratch.collect((p * factor for p in pieces(candidate)), local.size)
        density = density or self._density
        wire = self.wire_of(fragment, density)
        payload = encode_parts(pieces(candidate), local.size, wire, _clamped(density))
        return SparseGradient(candidate, self.open(fragment, payload))

    def rebased(self, local: Vector, parent: FragmentState) -> Vector:
        """Moves values that were trained from `parent` onto the held state, its direct successor.

        Raises StaleBaseError if the replica holds another version.
        """
        base = self._held_at(parent.fragment, parent.version + 1)
        if self.fragments[parent.fragment].holds_buffers:
            return local  # A moved variance could be negative.
        pairs = zip(pieces(base.anchor), differences(parent.anchor, local), strict=True)
        return self.scratch.collect((anchor - delta for anchor, delta in pairs), local.size)

    def check_contribution(self, fragment: int, payload: Buffer) -> EncodedVector:
        """Opens a peer's outer gradient and checks its norm.

        Raises PayloadError if the norm is too large. It may be zero: a layer that the data does
        not reach, or rollouts with equal rewards, must not keep a fragment from merging.
        """
        delta = self.open(fragment, payload)
        self._check_norm(delta.norm, self._newest(fragment))
        return delta

    def check_outer_gradient(self, fragment: int, delta: Vector) -> None:
        """Applies the checks of `check_contribution` to a decoded outer gradient, or to a part."""
        self._check_norm(norm(delta), self._newest(fragment))

    def merge(
        self, fragment: int, parts: Sequence[tuple[Sliceable, float]], density: float | None = None
    ) -> bytes:
        """Merges (outer gradient, weight) pairs and encodes the result once for all replicas."""
        # The rule `senders` can give up to sqrt(n) times the longest part's norm, so it is clipped.
        if self._rule_of(fragment) == "senders":
            return self.aggregate(fragment, parts, density)
        return self._merged(fragment, parts, self._merge_density(density, len(parts)))

    def aggregate(
        self, fragment: int, parts: Sequence[tuple[Sliceable, float]], density: float | None = None
    ) -> bytes:
        """Works like `merge`, but always clips the result, so that it is a valid contribution.

        In a two-stage merge, a group's aggregator contributes this result to the synchronizer.
        """
        size = self.fragments[fragment].size
        density = self._merge_density(density, len(parts))
        payload = self._merged(fragment, parts, density)
        wire = self.wire_of(fragment, density)
        merged = EncodedVector(payload, size, wire)
        factor = self._clip_factor(merged.norm, self._newest(fragment))
        if factor == 1:
            return payload
        return encode_parts((p * factor for p in merged.pieces()), size, wire, density)

    def merge_robustly(
        self,
        fragment: int,
        deltas: Sequence[EncodedVector],
        parts: Sequence[Contributor],
        density: float | None,
        norm_limit: float = 0.0,
    ) -> RobustMerge:
        """Works like `merge`, but bounds each contribution and clips the result to `norm_limit`.

        A `norm_limit` of 0 means no limit. The merge reads no state, so an audit can repeat it
        later.
        """
        layout = self.fragments[fragment]
        density = self._merge_density(density, len(parts))
        rule = self._rule_of(fragment, density)
        wire = self.wire_of(fragment, density)
        return robust_merge(
            deltas, parts, layout, rule, wire, density, norm_limit, self._opener, self.weighting
        )

    def aggregate_robustly(
        self,
        fragment: int,
        deltas: Sequence[EncodedVector],
        parts: Sequence[Contributor],
        density: float | None,
    ) -> bytes:
        """Works like `aggregate`, but bounds each contribution."""
        # An infinite length asks for the exact limit instead of its lower bound.
        limit = OFFERED_SHARE_MAX * self._norm_limit(self._newest(fragment), math.inf)
        return self.merge_robustly(fragment, deltas, parts, density, limit).payload

    def audit(self, record: Record, payload: Buffer, inputs: Sequence[Buffer]) -> str | None:
        """Returns the reason why the merge is false, or None. See `flaw_of_merge`."""
        layout = self.fragments[record.fragment]
        density = record.density or None
        cut_to = self._merge_density(density, len(inputs))
        rule = self._rule_of(record.fragment, cut_to)
        wire = self.wire_of(record.fragment, cut_to)
        allowed = self._wires_of(record.fragment)
        return flaw_of_merge(
            record,
            payload,
            inputs,
            layout,
            rule,
            wire,
            cut_to,
            allowed,
            self._opener,
            self.weighting,
        )

    def cosine(self, fragment: int, own: Buffer, merge: Buffer, rng: Random) -> float | None:
        """Returns the cosine between our contribution and a merge. See `cosine_of`."""
        return cosine_of(self.open(fragment, own), self.open(fragment, merge), rng)

    def _merged(
        self, fragment: int, parts: Sequence[tuple[Sliceable, float]], density: float
    ) -> bytes:
        deltas = [delta for delta, _ in parts]
        weights = [weight for _, weight in parts]
        layout = self.fragments[fragment]
        rule = self._rule_of(fragment, density)
        return merge_payload(
            deltas, weights, layout, rule, self.wire_of(fragment, density), density
        )

    def _merge_density(self, wanted: float | None, num_parts: int) -> float:
        """Returns the density to which a merge is cut. Without `wanted`, it follows the spec's."""
        if wanted == DENSE and self._may_be_dense:
            return DENSE
        return _clamped(wanted or merge_density(self._density, num_parts))

    def apply(
        self,
        fragment: int,
        version: int,
        payload: Buffer,
        period_steps: int | None = None,
        rate: float | None = None,
        members: float = 1.0,
    ) -> FragmentState:
        """Returns the state after a merge, for the caller to `put`.

        `rate` replaces the spec's outer learning rate. `members` is the result of `members_of`.
        A run whose periods vary must pass the record's `period_steps`.

        Raises as `_base` does for `version - 1`. Raises PayloadError if the payload is malformed,
        exceeds the norm limit, or leads to values that are not finite.
        """
        base = self._base(fragment, version - 1)
        return self._apply_to(base, payload, period_steps, rate, members)

    def follow(self, record: Record, payload: Buffer) -> FragmentState:
        """Works like `apply`, for a merge whose record is known.

        A result that matches the record's digest is correct, so the base state is hashed only if
        something goes wrong.
        """
        base = self._held_at(record.fragment, record.version - 1)
        state = None
        rate = amendment_of(record.amendment).outer_learning_rate
        declared = record.norm if self.is_robust else None
        members = self.members_of(record.contributors, record.groups)
        period_steps = record.period_steps
        try:
            state = self._apply_to(base, payload, period_steps, rate, members, declared)
        finally:
            if state is None or state.digest != record.state_digest:
                verify_digest(base)  # This raises StateDamagedError if our own state is to blame.
        return state

    def _apply_to(
        self,
        base: FragmentState,
        payload: Buffer,
        period_steps: int | None,
        rate: float | None,
        members: float,
        declared_norm: float | None = None,
    ) -> FragmentState:
        fragment = base.fragment
        delta = self.open(fragment, payload)
        # Unless a sparse run mixes codecs, a dense payload is its last merge. Like a merge of
        # buffers, that is applied at a rate of 1 and without momentum, to give the learners' mean.
        is_last = delta.is_sparse != self.is_sparse and not self.mixes_codecs
        is_mean = self.fragments[fragment].holds_buffers or is_last
        if rate is None:
            rate = self._outer_learning_rate
        rate = 1.0 if is_mean else rate * self._outer_factor(members)
        if is_mean or not self.stores_momentum:
            step = OuterStep.usual(rate, 0.0)
        else:
            step = self._outer_step(period_steps, rate, members)
        with np.errstate(over="ignore", invalid="ignore"):
            anchor, momentum = self._stepped(base, delta, step)
        # The norm is checked after the step, which has decoded the payload and so measured it.
        # A merge may have twice a contribution's norm, because quantizing it again may lengthen it.
        self._check_norm(delta.norm / 2, base)
        if declared_norm is not None and not is_declared_norm(delta.norm, declared_norm):
            raise PayloadError(f"a merge of norm {delta.norm:g}; its record says {declared_norm:g}")
        return make_state(fragment, base.version + 1, anchor, momentum)

    def _stepped(
        self, base: FragmentState, delta: EncodedVector, step: OuterStep
    ) -> tuple[Vector, Vector]:
        """Returns the next anchor and momentum. Raises PayloadError unless they are finite."""
        if not self.stores_momentum:
            parts = descended(base.anchor, delta, np.float32(step.learning_rate))
            return self.scratch.collect(parts, base.anchor.size), NO_MOMENTUM
        buffer = self.scratch.allocate(2 * base.anchor.nbytes)
        anchor, momentum = buffer.view(np.float32).reshape(2, -1)
        before = zip(pieces(base.anchor), pieces(base.momentum), strict=True)
        after = zip(pieces(anchor), pieces(momentum), strict=True)
        for index, (old, new) in enumerate(zip(before, after, strict=True)):
            write_outer_step(*old, delta.decode_piece(index), step, out=new)
            check_finite(new[0])  # The anchor is finite only where the momentum is.
        return anchor, momentum

    def _outer_factor(self, members: float) -> float:
        return scaling.outer_factor(members, self._scales_outer_only)

    def _outer_step(self, period_steps: int | None, rate: float, members: float) -> OuterStep:
        momentum = self._outer_momentum
        decay = self._trend_decay
        if decay:
            # `rate` includes the outer factor, which must not scale the EMA too. The momentum is a
            # decayed sum, and 1 - decay turns it into the average.
            share = scaling.trend_gain(members) / self._outer_factor(members)
            return OuterStep(rate, decay, lookahead=share * (1.0 - decay))
        if self._paced_inner_steps is None:
            return OuterStep.usual(rate, momentum)
        assert period_steps is not None, "in a paced run every merge has its period"
        return OuterStep.after(rate, momentum, period_steps, self._paced_inner_steps)

    def near_anchor(self, fragment: int, values: Vector) -> Vector:
        """Clips a learner's values to the distance from the anchor that partners accept."""
        base = self._newest(fragment)
        delta = base.anchor - values
        delta *= self._clip_factor(norm(delta), base)
        return base.anchor - delta

    def check_partner(self, fragment: int, vector: Vector) -> None:
        """Raises PayloadError if a partner's distance from our anchor exceeds the norm limit."""
        state = self._newest(fragment)
        with np.errstate(over="ignore"):
            self._check_norm(norm(vector - state.anchor), state)

    def _newest(self, fragment: int) -> FragmentState:
        state = self._states[fragment]
        if state is None:
            raise StaleBaseError(f"fragment {fragment} is not held yet; fetch its state first")
        return state

    def _base(self, fragment: int, version: int) -> FragmentState:
        """Returns the held state, hashed again so that corruption cannot spread to other nodes.
        Raises StaleBaseError for another version, and StateDamagedError for a wrong digest."""
        state = self._held_at(fragment, version)
        verify_digest(state)
        return state

    def _held_at(self, fragment: int, version: int) -> FragmentState:
        state = self._newest(fragment)
        if state.version != version:
            raise StaleBaseError(
                f"fragment {fragment} is held at version {state.version}, not {version}"
            )
        return state

    def _clip_factor(self, length: float, base: FragmentState) -> np.float32:
        """Returns the factor that clips a vector of norm `length` to what this node may send."""
        limit = OFFERED_SHARE_MAX * self._norm_limit(base, length / OFFERED_SHARE_MAX)
        return np.float32(limit / length if limit < length < np.inf else 1)

    def _norm_limit(self, base: FragmentState, length: float) -> float:
        """Returns the largest plausible norm of an outer gradient from `base`.

        In a sparse run, the limit's lower bound is returned if it already admits `length`. That
        saves a pass over the anchor, which would cost several times as much as the rest of the
        check.
        """
        if self.fragments[base.fragment].holds_buffers:
            return BUFFER_NORM_MAX
        floor = NORM_RATIO_MAX * (ANCHOR_RMS_MIN * math.sqrt(base.anchor.size))
        if self.is_sparse and length <= floor:
            return floor
        return max(NORM_RATIO_MAX * norm_of_parts(pieces(base.anchor)), floor)

    def _check_norm(self, length: float, state: FragmentState) -> None:
        limit = self._norm_limit(state, length)
        # The negation also refuses a length that is NaN.
        if not length <= limit:
            verify_digest(state)  # a corrupt local state must not be blamed on the peer
            raise PayloadError(
                f"an outer gradient of fragment {state.fragment} with norm {length:.3g}; "
                f"at most {limit:.3g} is plausible"
            )


def replica_of(spec: RunSpec, fragments: Sequence[Fragment]) -> Replica:
    """Returns an empty replica with the run's settings."""
    return Replica(
        fragments,
        outer_learning_rate=spec.outer.learning_rate,
        outer_momentum=spec.outer.momentum,
        wire=spec.sync.wire,
        merge_rule=spec.sync.merge,
        paced_inner_steps=spec.sync.inner_steps if spec.sync.slack_steps else None,
        stores_momentum=spec.rounds.stores_momentum,
        density=spec.sync.density,
        error_decay=spec.sync.error_decay,
        error_lookahead=spec.sync.error_lookahead,
        is_robust=spec.security.robust,
        autoscales=spec.rounds.autoscales,
        trend_decay=spec.outer.trend_decay,
        mixes_codecs=spec.traits.rolls_out and spec.rounds.are_planned,
        scales_outer_only=spec.rounds.scales_outer_only,
        weighting=share_weight if spec.traits.rolls_out else token_weight,
    )


def _clamped(density: float) -> float:
    return min(DENSITY_MAX, max(DENSITY_MIN, density))
