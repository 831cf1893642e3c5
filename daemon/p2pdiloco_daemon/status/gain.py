"""Estimates from a node's measurements whether its swarm beats the fastest member."""

import statistics

from p2pdiloco.node import Node
from p2pdiloco.pacing.gain import GainEstimate


def estimate_gain(
    node: Node, num_values: int, tokens_per_s: float | None, merges_per_s: float | None
) -> GainEstimate | None:
    """The two rates are those of recent merges. Until they are known, the members' speeds and the
    planned period stand in. None unless at least two members are known to train."""
    state = node.state
    members = [(h.tokens_per_s, h.uplink_mb_s) for _, h in state.membership.ready(state.now)]
    members += [(state.tokens_per_s, state.uplink_mb_s)] if state.ready else []
    speeds = [speed for speed, _ in members if speed]
    planned_s = state.times.inner_steps * (
        state.plan.pace_s if state.plan else state.swarm_step_s()
    )
    period_s = 1 / merges_per_s if merges_per_s else planned_s
    if len(speeds) < 2 or not period_s or state.is_ending:
        return None
    # In a large swarm, `members` is only a sample.
    throughput = sum(speeds) * max(1.0, (len(state.ready_peers) + state.ready) / len(members))
    num_merges = None
    if state.end_tokens:
        left_s = max(0, state.end_tokens - node.strategy.tokens_merged) / (
            tokens_per_s or throughput
        )
        num_merges = min(register.version for register in state.registers) + left_s / period_s
    # Members of a run with fixed rounds report what they send, and not what they could.
    uplinks = [1e6 * mb_s for _, mb_s in members if mb_s and state.plan]
    return GainEstimate(
        period_s=period_s,
        num_merges=num_merges,
        num_values=num_values,
        uplink=statistics.median_high(uplinks) if uplinks else None,
        fastest_share=max(speeds) / throughput,
    )
