"""Derives gossip's partners, tensors and memory from a run spec.

A round has up to two mixes. Mix1 averages the partners' parameters in the background, and Mix2
their outer gradients while the learner waits. An adaptive run ends with a *last mix* of all models.
A partner that returns regularly keeps a copy of our parameters, and is sent only the *difference*.
"""

from p2pdiloco.compress.codec import PIECE_VALUES, expected_bytes
from p2pdiloco.compress.quantize import QUANTIZERS, WireFormat
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.mixing import Part, end_tensors, part_of
from p2pdiloco.planning.gossip import RETURNING_MAX, MixSizes
from p2pdiloco.protocol.mixing_plan import GossipPlan, Topology
from p2pdiloco.spec import RunSpec
from p2pdiloco.strategies.gossip.topology import PAIRS, Groups, exponential, hypercube, ring

GLOBAL_MEMBERS_MAX = 16
"""In a larger swarm, a global mix uses random groups of this size, to bound memory and traffic."""
PARTNERS = {
    "GlobalM1": GLOBAL_MEMBERS_MAX - 1,
    "GlobalM1LocalM2": GLOBAL_MEMBERS_MAX - 1,
    "pairwise": 1,
    "hypercube": 1,
    "exponential": 2,
    "ring": 2,
}
"""The most partners that a node has in one round, by topology."""
SWAP_BYTES_PER_PARAMETER = 8
"""The memory of one exchange: the partner's vector, and ours as the partner has decoded it."""
COPIES_BYTES_PER_PARAMETER = 13
"""The memory of gossip below the quorum: our learner's values, their encoding, the partner's copy
of them, and the partner's own values."""
REMEMBERED_BYTES_PER_PARAMETER = 12
"""The memory of the three copies that are kept for each partner that is sent differences."""
ERROR_BYTES_PER_PARAMETER = 8
"""The memory of what a sparse Mix2 has not sent, before and after the round."""
UNMIXED_SHARE_MAX = 0.8
"""The cap on learning rate * (1 + momentum) for tensors without a Mix2. It applies in fixed rounds
with the codec `sparse`."""
SPARSE_MIX_STEP = 0.5
"""The share of the way to its partners that a node goes where a whole step would overshoot. This is
the consensus step size of CHOCO-SGD (arXiv 1902.00340)."""


def follows_links(spec: RunSpec) -> bool:
    """Whether the run gossips in adaptive rounds."""
    return spec.sync.gossips and spec.sync.adaptive


def gossip_autoscales(spec: RunSpec) -> bool:
    """Whether the run gossips, and scales its batch and inner rates. The outer step stays."""
    return follows_links(spec) and spec.inner.autoscale and spec.traits.is_steered


def has_partner_mix2(spec: RunSpec) -> bool:
    """Whether Mix2 averages a node with its partners of Mix1 (see `optim.mixing.complete_mix`).

    With a dense codec, or a merge rule other than the mean, Mix2 merges the outer gradients of all
    members instead.
    """
    sync = spec.sync
    is_sparse_mean = sync.is_sparse and sync.merge == "mean"
    is_adaptive_factored = sync.strategy == "factored" and follows_links(spec)
    return is_adaptive_factored and is_sparse_mean


def gossip_plan(spec: RunSpec, run_id: str) -> GossipPlan | None:
    """Returns who mixes with whom, if the run gossips."""
    if not spec.sync.gossips:
        return None
    mix1: dict[str, Topology] = {
        "GlobalM1": Groups(GLOBAL_MEMBERS_MAX),
        "GlobalM1LocalM2": Groups(GLOBAL_MEMBERS_MAX),
        "pairwise": PAIRS,
        "hypercube": hypercube,
        "exponential": exponential,
        "ring": ring,
    }
    mix2_fragments = frozenset(index for index, part in enumerate(outer_parts(spec)) if part.spans)
    return GossipPlan(
        mix1=mix1[spec.sync.mix],
        mix2=blocking_mix(spec),
        seed=run_id,
        by_quorum=spec.sync.strategy == "factored",
        mix2_fragments=mix2_fragments,
        sizes=mix_sizes(spec) if follows_links(spec) else None,
    )


def mix_sizes(spec: RunSpec) -> MixSizes:
    """Returns the sizes of the run's transfers, from which its rounds are planned."""
    sync = spec.sync
    size = sum(fragment.size for fragment in fragments_of(spec))
    outer_size = sum(part.layout.size for part in outer_parts(spec))
    mix2 = blocking_mix(spec)
    return MixSizes(
        mix=sync.mix,
        group_max=GLOBAL_MEMBERS_MAX,
        num_values=size,
        whole_bytes=expected_bytes(size, whole_wire(sync.mix_wire)),
        difference_bytes=None if sync.mix_wire == "sparse" else expected_bytes(size, sync.mix_wire),
        last_bytes=expected_bytes(size, last_wire(spec)),
        outer_bytes=expected_bytes(outer_size, sync.wire, sync.density),
        outer_group=mix2.size if mix2 else 1,
        outer_wait_share=sync.mix2_wait_share,
        partner_mix2_values=outer_size if mix2 and has_partner_mix2(spec) else 0,
    )


def whole_wire(wire: WireFormat) -> WireFormat:
    """Returns the codec of whole vectors, given that of differences.

    Whole vectors in fewer than 8 bits would raise the disagreement too much.
    """
    return "int8" if QUANTIZERS[wire].is_coarse else wire


def last_wire(spec: RunSpec) -> WireFormat:
    """Returns the codec of the last mix. int8 is too coarse for a fine-tuned final model."""
    wire = whole_wire(spec.sync.mix_wire)
    return "bf16" if wire == "int8" and spec.model.checkpoint else wire


def blocking_mix(spec: RunSpec) -> Groups | None:
    """Returns the groups of Mix2, if the run has one."""
    if not spec.sync.mix2_wait_share:
        return None
    if spec.sync.strategy == "factored":
        return Groups(GLOBAL_MEMBERS_MAX)
    return Groups(spec.sync.mix_group) if spec.sync.mix == "GlobalM1LocalM2" else None


def outer_parts(spec: RunSpec) -> tuple[Part, ...]:
    """Returns, for each fragment, the tensors that Mix2 covers. A fragment may have none."""
    fragments = fragments_of(spec)
    slots = [slot for fragment in fragments for slot in fragment.slots]
    everything = frozenset(slot.name for slot in slots)
    names = everything if spec.sync.mix2_tensors == "all" else end_tensors(slots)
    return tuple(part_of(fragment, names) for fragment in fragments)


def partners_return(spec: RunSpec) -> bool:
    """Whether the same few members are partners again and again."""
    return spec.sync.mix in ("hypercube", "exponential", "ring")


def mix_step(spec: RunSpec) -> float:
    """Returns the share of the way to its partners' mean that a node goes in Mix1.

    A whole step overshoots if the partners' copies lag, as sparse ones do. It also overshoots on
    tensors without a Mix2 if the outer rate is high, as it is in a run with the codec `sparse`.
    """
    if follows_links(spec):
        return SPARSE_MIX_STEP
    sync = spec.sync
    copies_lag = sync.mix_wire == "sparse" and partners_return(spec)
    has_unmixed_tensors = blocking_mix(spec) is None or sync.mix2_tensors != "all"
    overshoots = copies_lag or (sync.wire == "sparse" and has_unmixed_tensors)
    return SPARSE_MIX_STEP if overshoots else 1.0


def unmixed_scale(spec: RunSpec) -> float:
    """Returns the factor on the outer learning rate for tensors that have no Mix2.

    A run with the codec `sparse` has a rate near 1. Without a Mix2, nodes would then oscillate
    around each other, because Mix1 and the inner steps both undo the same deviation.
    """
    if spec.sync.wire != "sparse" or follows_links(spec):
        return 1.0
    return min(1.0, UNMIXED_SHARE_MAX / (spec.outer.learning_rate * (1 + spec.outer.momentum)))


def mixes_below_quorum(spec: RunSpec) -> bool:
    return spec.sync.strategy == "quorum" and spec.sync.gossip_below_quorum


def mixing_bytes_per_parameter(spec: RunSpec) -> int:
    """Returns the memory that exchanged vectors take. It is 0 in a run that never mixes."""
    if not spec.sync.gossips:
        return COPIES_BYTES_PER_PARAMETER if mixes_below_quorum(spec) else 0
    has_mix2 = blocking_mix(spec) is not None
    num_partners = PARTNERS[spec.sync.mix]
    num_exchanges = num_partners
    if spec.sync.strategy == "factored" and has_mix2:
        num_exchanges += num_partners if has_partner_mix2(spec) else GLOBAL_MEMBERS_MAX - 1
    exchange_bytes = num_exchanges * SWAP_BYTES_PER_PARAMETER
    error_bytes = ERROR_BYTES_PER_PARAMETER if spec.sync.is_sparse and has_mix2 else 0
    remembered_bytes = num_remembered(spec) * REMEMBERED_BYTES_PER_PARAMETER
    last_mix_bytes = GLOBAL_MEMBERS_MAX * _width_of(last_wire(spec)) if follows_links(spec) else 0
    # The last mix forgets the remembered partners first, so the two never take memory together.
    return exchange_bytes + error_bytes + max(remembered_bytes, last_mix_bytes)


def num_remembered(spec: RunSpec) -> int:
    """Returns the most partners whose copies a node keeps. Even a ring reaches the limit, as
    members come and go."""
    return RETURNING_MAX if partners_return(spec) else 0


def _width_of(wire: WireFormat) -> int:
    """Returns the approximate bytes of one value."""
    return round(expected_bytes(PIECE_VALUES, wire) / PIECE_VALUES)
