"""Estimates the batch that identical members would choose, and how long the run then takes."""

import math
from dataclasses import dataclass

from p2pdiloco.planning.batch import BatchRule, UpdateCost
from p2pdiloco.spec import RunSpec


@dataclass(frozen=True, slots=True)
class Pace:
    """The pace of each member of a group."""

    step_s: float
    """The time that a member takes for as many examples as the spec's batch has."""
    run_s: float
    """The duration of the run, or 0 if it has no end."""
    least_steps: int = 1
    """The number of inner steps that one update of the optimizer covers."""


def pace_of(
    spec: RunSpec, step_s: float, overhead_s: float, step_tokens: float, num_members: int
) -> Pace:
    """Returns the pace of members that take `step_s` for the spec's batch of `step_tokens`.

    `overhead_s` is the part of that time that does not depend on the size of the batch.
    """
    num_batches = (spec.end_tokens or 0) / (num_members * step_tokens)
    batch_steps = spec.inner.batch_steps
    if not spec.inner.critical_steps:
        return Pace(step_s, num_batches * step_s)
    cost = UpdateCost(overhead_s, (step_s - overhead_s) / batch_steps)
    rule = BatchRule(batch_steps, spec.inner.critical_steps)
    run_steps = num_batches * batch_steps if spec.end_tokens else math.inf
    steps = rule.least_steps(cost, num_members, run_steps)
    paced_s = batch_steps * cost.mean_step_s(steps)
    return Pace(paced_s, num_batches * paced_s, steps)
