"""Derives the core's settings for rounds from a run's spec."""

from p2pdiloco.compress.codec import expected_bytes
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.pacing.adaptive import Payloads
from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.spec import RunSpec


def sync_times_of(spec: RunSpec) -> SyncTimes:
    return SyncTimes(
        inner_steps=spec.sync.inner_steps,
        num_fragments=spec.sync.num_fragments,
        overlap_steps=spec.sync.overlap_steps,
        quorum=spec.sync.quorum,
        grace_factor=spec.sync.grace_factor,
        slack_steps=spec.sync.slack_steps,
        grace_least_s=spec.traits.grace_least_s,
    )


def payloads_of(spec: RunSpec) -> Payloads:
    assert spec.genesis
    density = spec.sync.density if spec.sync.wire == "sparse" else None
    first, *_ = fragments = fragments_of(spec)
    return Payloads(
        num_values=spec.genesis.num_parameters,
        density=density,
        num_embedding_values=first.size if all(s.is_embedding for s in first.slots) else 0,
        largest_share=max(p.size for p in fragments) / sum(p.size for p in fragments),
        dense_bytes=0
        if density
        else sum(expected_bytes(p.size, spec.sync.wire) for p in fragments),
        rules=spec.sync.rules,
    )
