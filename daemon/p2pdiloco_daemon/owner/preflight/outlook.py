"""Asks `forecast` about typical groups, for the report's merges and its outlook."""

from pydantic import BaseModel

from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.forecast import (
    MEMBERS,
    UPLINKS_MBIT,
    Group,
    MergeCost,
    forecast,
    pace_of,
)

RELAY_MBIT = 20
"""The uplink of a relay in a home. It is divided among the members and the bootstrap peer."""
UPLINKS_TRIED_MBIT = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)
MEMBERS_TRIED = (2, 4, 8)
CARD_PARAMETER_TOKENS_PER_S = 1e13
"""An assumed gaming GPU trains a model of 135 M parameters on about 75,000 tokens per second."""
CARD_STEP_MIN_S = 0.02
"""Launching the kernels of a step takes about this long, however small they are."""
PIXELS_PER_TOKEN = 16 * 16
"""The pixels that count as one token: a ViT's patch. Convolutional models take about as much work
per parameter and pixel."""


class SpeedUps(BaseModel):
    """The predicted duration and speed-ups of a run, for a swarm with `num_members`."""

    num_members: int
    run_s: float
    speed_ups: dict[int, float]
    """The speed-up for each uplink in Mbit/s. It is the time that one member alone takes to reach
    the swarm's loss, divided by the swarm's time."""


class Prospect(BaseModel):
    """Predicts whether a group of identical members finishes a run sooner than one of them alone.

    Only a run with an end has prospects. Those in a report assume a group of `MEMBERS`.
    """

    members: str
    """The kind of the members, such as "GPUs like this one"."""
    run_s: float
    uplink_mbit_min: int | None
    """The lowest of `UPLINKS_TRIED_MBIT` on which the group is likely to gain, if there is one."""
    shortfall: str | None
    """Why the group is unlikely to gain on the slowest typical uplink, or None if it would gain."""
    alone_s: float = 0.0
    """The duration of the run with one member alone."""
    forecasts: list[SpeedUps] = []


def gaming_gpus(spec: RunSpec, num_parameters: int, input_tokens: float, tokens: float) -> Group:
    """Returns a group of assumed GPUs. Of a batch's `input_tokens`, `tokens` count for the end."""
    overhead_s = CARD_STEP_MIN_S if spec.inner.critical_steps else 0.0
    work_s = num_parameters * input_tokens / CARD_PARAMETER_TOKENS_PER_S
    step_s = max(CARD_STEP_MIN_S, overhead_s + work_s)
    return Group(step_tokens=tokens, step_s=step_s, overhead_s=overhead_s)


def merge_costs(spec: RunSpec, group: Group) -> list[MergeCost]:
    """Returns the cost of merges among `MEMBERS` members, on each typical uplink."""
    return [forecast(spec, group.of(MEMBERS, mbit)).cost for mbit in UPLINKS_MBIT]


def relayed_cost(spec: RunSpec, group: Group) -> MergeCost:
    """Returns that cost if all traffic passes through a relay in a home."""
    return forecast(spec, group.of(MEMBERS, RELAY_MBIT // (MEMBERS + 1))).cost


def prospect_of(spec: RunSpec, members: str, group: Group) -> Prospect:
    """Returns the prospect of a group of identical members, whose kind `members` names."""
    typical = forecast(spec, group.of(len(group.members), min(UPLINKS_MBIT)))
    sizes = MEMBERS_TRIED if spec.rounds.has_forecast else ()
    return Prospect(
        members=members,
        run_s=typical.pace.run_s,
        uplink_mbit_min=least_uplink_mbit(spec, group),
        shortfall=typical.gain.reason if typical.gain.is_poor else None,
        alone_s=pace_of(spec, group.of(1)).run_s,
        forecasts=[_speed_ups(spec, group, size) for size in sizes],
    )


def least_uplink_mbit(spec: RunSpec, group: Group) -> int | None:
    """Returns the lowest of `UPLINKS_TRIED_MBIT` on which identical members are likely to gain."""
    for mbit in UPLINKS_TRIED_MBIT:
        if not forecast(spec, group.of(len(group.members), mbit)).gain.is_poor:
            return mbit
    return None


def _speed_ups(spec: RunSpec, group: Group, num_members: int) -> SpeedUps:
    gains = {mbit: forecast(spec, group.of(num_members, mbit)).gain for mbit in UPLINKS_MBIT}
    return SpeedUps(
        num_members=num_members,
        run_s=pace_of(spec, group.of(num_members)).run_s,
        speed_ups={mbit: gain.speed_up or 0.0 for mbit, gain in gains.items()},
    )
