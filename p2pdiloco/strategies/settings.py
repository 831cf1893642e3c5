"""Derives the core's settings from a run's spec."""

from p2pdiloco.compress.codec import expected_bytes
from p2pdiloco.display import short_id
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import deck_of
from p2pdiloco.strategies.gossip.settings import gossip_autoscales, gossip_plan, mixes_below_quorum


def config_from_spec(spec: RunSpec, run_id: str, me: PeerId) -> NodeConfig:
    """Returns the settings of an unnamed node at its first start. Callers replace what differs."""
    assert spec.genesis
    return NodeConfig(
        run_id=run_id,
        membership_id=spec.genesis.membership_id or run_id,
        me=me,
        name=short_id(me),
        incarnation=1,
        genesis_digests=spec.genesis.state_digests,
        genesis_donors=(),
        times=sync_times_of(spec),
        term_merges=spec.sync.term_merges,
        pacing=spec.sync.pacing,
        pacing_tokens=spec.sync.pacing_tokens,
        contributors_max=spec.limits.max_contributors,
        gossip=gossip_plan(spec, run_id),
        mixes_below_quorum=mixes_below_quorum(spec),
        blocks=spec.sync.strategy == "diloco",
        rolls_out=spec.traits.rolls_out,
        adaptive=payloads_of(spec) if spec.rounds.are_planned else None,
        keep_in_flight=float(spec.sync.keep_in_flight) if spec.rounds.overlaps_merges else 0.0,
        follows_progress=spec.sync.adaptive,
        is_robust=spec.security.robust,
        has_held_out=spec.traits.has_held_out,
        shares_data=spec.shares_data,
        step_tokens_max=spec.step_tokens_max,
        deck=deck_of(spec, me),
        wait_for=spec.sync.wait_for,
        initial_tokens=spec.initial_tokens,
        end_tokens=spec.end_tokens,
        batch_steps=spec.inner.batch_steps,
        critical_steps=spec.inner.critical_steps,
        pretrains=not spec.model.checkpoint and spec.traits.has_sequences,
        decays=spec.inner.schedule == "linear",
        autoscales=spec.rounds.autoscales or gossip_autoscales(spec),
        scales_outer_only=spec.rounds.scales_outer_only,
        has_member_rates=spec.keeps_roster and spec.rounds.autoscales,
    )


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
    """Returns what the plan needs to know about the size of the run's payloads."""
    assert spec.genesis
    density = spec.sync.density if spec.sync.wire == "sparse" else None
    fragments = fragments_of(spec)
    first = fragments[0]
    dense_bytes = sum(expected_bytes(p.size, spec.sync.wire) for p in fragments)
    return Payloads(
        num_values=spec.genesis.num_parameters,
        density=density,
        num_embedding_values=first.size if all(s.is_embedding for s in first.slots) else 0,
        largest_share=max(p.size for p in fragments) / sum(p.size for p in fragments),
        dense_bytes=0 if density else dense_bytes,
    )
