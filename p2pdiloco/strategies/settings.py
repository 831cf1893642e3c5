"""Derives the core's settings for rounds from a run's spec."""

from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.pacing.adaptive import Payloads
from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.spec import RunSpec

RL_GRACE_S = 2.0
"""An rl round waits at least this long for stragglers: learners are idle, and rollouts take longer.
"""


def sync_times_of(spec: RunSpec) -> SyncTimes:
    return SyncTimes(
        inner_steps=spec.sync.inner_steps,
        num_fragments=spec.sync.num_fragments,
        overlap_steps=spec.sync.overlap_steps,
        quorum=spec.sync.quorum,
        grace_factor=spec.sync.grace_factor,
        slack_steps=spec.sync.slack_steps,
        grace_least_s=RL_GRACE_S if spec.rl else 0.0,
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
    )


def step_tokens_max(spec: RunSpec) -> int:
    """The most tokens that one inner step of an honest learner has."""
    rows = spec.rl.num_groups * spec.rl.group_size if spec.rl else spec.inner.batch_size
    row_tokens = 1 if spec.data_format == "images" else spec.data.sequence_length
    return spec.limits.max_step_tokens or rows * row_tokens
