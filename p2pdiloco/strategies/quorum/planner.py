"""Keeps the plan of an adaptive run current, and reads the density of each payload from it.

The plan sets the period and the density of the rounds. This module collects the swarm's step times,
uplinks and sync times, from which `planning/adaptive.py` computes it. A run with fixed rounds keeps
the values of its spec, and has no plan.
"""

import statistics
from collections.abc import Sequence
from math import inf

from p2pdiloco.planning import adaptive
from p2pdiloco.planning.link_budget import DENSE, HELPLESS_S, PERIOD_LONG_S, merge_density
from p2pdiloco.planning.rollouts import plan_waits
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco.strategies.quorum import spreading
from p2pdiloco.strategies.quorum.state import QuorumState


def replan(node: QuorumState) -> None:
    """Adapts the rounds to the newest measurements.

    This also takes the node out of the rounds, or back into them, depending on its uplink.
    """
    node.speed_caps.forget()
    payload_sizes = node.config.adaptive
    if not payload_sizes:
        return
    others = node.with_capped_speeds(node.membership.ready(node.now))
    heartbeats = [heartbeat for _, heartbeat in others]
    _track_time_alone(node, heartbeats)
    measured = _measurements(node, heartbeats)
    times = node.config.times
    if node.config.rolls_out:
        num_members = len(heartbeats) + int(node.is_ready)
        node.plan = plan_waits(times, payload_sizes, measured, num_members, node.work_s)
    elif measured.steps_s:
        node.plan = adaptive.plan_rounds(times, payload_sizes, measured)
    _review_uplink(node)


def add_sync_time(node: QuorumState, sync_s: float) -> None:
    """Records a merge's duration, clipped so that an outage at most doubles a long period."""
    period_s = node.plan.period_s if node.plan else 0.0
    node.syncs_s.append(min(sync_s, max(period_s, PERIOD_LONG_S)))


def density(
    node: QuorumState, fragment: int, num_members: int = 1, is_dense: bool = False
) -> float | None:
    """Returns the density of our contribution, or of our merge of `num_members` contributions.

    Returns None if the run has no planned density, as with a dense codec or fixed rounds.
    """
    payload_sizes = node.config.adaptive
    if not payload_sizes:
        return None
    # Until there is a plan, the spec's density applies.
    planned = node.plan.density if node.plan else payload_sizes.density
    if not planned:
        return None
    if is_dense or planned == DENSE:
        return DENSE
    if num_members > 1 and node.plan:
        planned = node.plan.synchronizer_density or planned
    return merge_density(payload_sizes.density_of(fragment, planned), num_members)


def _track_time_alone(node: QuorumState, heartbeats: Sequence[Heartbeat]) -> None:
    """Notes since when just one learner has been stepping, with no other about to begin."""
    steps_s = [node.step_s, *(h.step_s for h in heartbeats)]
    is_alone = sum(step_s > 0 for step_s in steps_s) == 1 and node.num_learners == 1
    node.alone_since = min(node.alone_since, node.now) if is_alone else inf


def _measurements(node: QuorumState, heartbeats: Sequence[Heartbeat]) -> adaptive.Measurements:
    uplinks = [node.uplink_mb_s, *(h.uplink_mb_s for h in heartbeats)]
    scale = _scale(node, heartbeats) if node.config.fills_links else None
    # A merge reaches the members through one fast peer, the spreader, or else down a tree.
    has_tree = scale and not scale.has_spreader and spreading.uses_trees(node)
    learners = [(node.step_s, node.learner.shares_cores)]
    learners += [(h.step_s, h.shares_cores) for h in heartbeats]
    return adaptive.Measurements(
        steps_s=[step_s for step_s, _ in learners if step_s],
        uplinks=[1e6 * mb_s for mb_s in uplinks if mb_s],
        own_uplink=node.uplink_of(node.me),
        sync_s=statistics.median_low(node.syncs_s or [0.0]),
        scale=scale,
        serving_uplinks=_serving_uplinks(node) if has_tree else (),
        other_learners=[(h.step_s, 1e6 * h.uplink_mb_s) for h in heartbeats if h.step_s],
        crowded_steps_s=[step_s for step_s, is_crowded in learners if step_s and is_crowded],
        alone_s=max(0.0, node.now - node.alone_since),
        has_nobody_to_send_to=node.config.is_owner and not node.membership.alive(node.now),
    )


def _serving_uplinks(node: QuorumState) -> list[float]:
    others = (spreading.serving_uplink(node, m) for m in node.membership.alive(node.now))
    return [node.uplink_of(node.me), *others]


def _scale(node: QuorumState, heartbeats: Sequence[Heartbeat]) -> adaptive.Scale:
    """Returns the swarm's size and the run's length. An endless run counts as half done."""
    counts_itself = node.is_ready or node.is_uplink_too_slow
    num_members = node.keyring.count_members(node.ready_peers) + int(counts_itself)
    speeds = [
        speed for speed in (node.tokens_per_s, *(h.tokens_per_s for h in heartbeats)) if speed
    ]
    merged = [r.chain.head for r in node.registers if r.chain and r.chain.head]
    tokens = node.end_tokens or 2 * node.learner.run_tokens
    return adaptive.Scale(
        num_members=max(1, num_members),
        effective_members=max(map(node.config.effective_members, merged), default=1.0),
        has_spreader=spreading.spreader_for(node, node.uplink_of(node.me)) is not None,
        own_step_s=node.step_s,
        batch_steps=node.config.batch_steps,
        own_least_steps=pace.least_steps(node),
        pace_least_steps=pace.fastest_least_steps(node, heartbeats),
        rates_follow_members=not node.config.scales_outer_only,
        steers=node.config.autoscales,
        run_s=tokens / (max(1, num_members) * statistics.mean(speeds)) if speeds else 0.0,
        rates_follow_length=node.config.pretrains and bool(node.end_tokens and speeds),
    )


def _review_uplink(node: QuorumState) -> None:
    """Takes this node out of the rounds while its uplink is steadily too slow for them."""
    # The plan names a needed uplink only if ours is too slow.
    is_too_slow = node.plan and node.plan.needed_uplink and node.step_s
    node.too_slow_since = min(node.too_slow_since, node.now) if is_too_slow else inf
    stays_out = node.now >= node.too_slow_since + HELPLESS_S
    if stays_out and not node.is_uplink_too_slow:
        node.note("this node's uplink is too slow for the rounds, so it does not train")
    elif node.is_uplink_too_slow and not stays_out:
        node.note("this node takes part in the rounds again")
    node.is_uplink_too_slow = stays_out
