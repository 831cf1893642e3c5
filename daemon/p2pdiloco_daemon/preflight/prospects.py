"""Estimates on which uplinks a few equal members beat one of them alone."""

from pydantic import BaseModel

from p2pdiloco.pacing.gain import GainEstimate, remedies
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.preflight.merge_costs import MEMBERS, UPLINKS_MBIT, merge_costs

UPLINKS_TRIED_MBIT = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)
CARD_PARAMETER_TOKENS_PER_S = 1e13
"""An assumed gaming card trains a model of 135 M parameters on about 75,000 tokens per second."""
CARD_STEP_MIN_S = 0.02
"""Launching the kernels of a step takes about this long, however small they are."""
PIXELS_PER_TOKEN = 16 * 16
"""A patch of a ViT. Convolutional models take about as much work per parameter and pixel."""


class Prospect(BaseModel):
    """Of a run with an end, for `MEMBERS` members of one kind."""

    members: str
    run_s: float
    uplink_mbit_min: int | None
    """The lowest of `UPLINKS_TRIED_MBIT` on which they are likely to gain, if any is."""
    shortfall: str | None
    """Why they are unlikely to gain on the slowest typical uplink."""


def card_step_s(num_parameters: int, num_tokens: float) -> float:
    """Estimates the time of a step that passes so many tokens through the model."""
    return max(CARD_STEP_MIN_S, num_parameters * num_tokens / CARD_PARAMETER_TOKENS_PER_S)


def run_s_of(spec: RunSpec, step_s: float, step_tokens: float) -> float:
    """Estimates the run's duration with `MEMBERS` members; 0 without an end."""
    return (spec.end_tokens or 0) / (MEMBERS * step_tokens) * step_s


def prospect_of(spec: RunSpec, members: str, step_s: float, step_tokens: float) -> Prospect:
    assert spec.genesis
    run_s, outlooks = run_s_of(spec, step_s, step_tokens), {}
    for cost in merge_costs(spec, step_s, run_s, UPLINKS_TRIED_MBIT):
        period_s = max(spec.sync.inner_steps, cost.inner_steps_min) * step_s
        outlooks[cost.uplink_mbit] = GainEstimate(
            period_s=period_s,
            num_merges=run_s / period_s,
            num_values=spec.genesis.num_parameters,
            uplink=cost.uplink_mbit * 1e6 / 8,
            fastest_share=1 / MEMBERS,
        )
    typical = outlooks[UPLINKS_MBIT[0]]
    return Prospect(
        members=members,
        run_s=run_s,
        uplink_mbit_min=next((mbit for mbit, each in outlooks.items() if not each.is_poor), None),
        shortfall=typical.reason if typical.is_poor else None,
    )


def prospect_warning(spec: RunSpec, prospect: Prospect) -> str | None:
    if prospect.shortfall is None:
        return None
    advice = remedies(
        could_use_adapter=bool(spec.model.checkpoint and not spec.adapter),
        could_be_links=prospect.uplink_mbit_min is not None,
    )
    return (
        f"at {UPLINKS_MBIT[0]} Mbit/s, {MEMBERS} {prospect.members} are unlikely to beat one of "
        f"them alone: {prospect.shortfall}. You could {advice}"
    )
