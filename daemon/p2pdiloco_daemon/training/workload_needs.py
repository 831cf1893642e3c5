"""Describes a run's workload in the terms that the memory estimates need.

The description follows from the spec alone, so a node has it before choosing its `Workload`.
"""

from dataclasses import dataclass

from p2pdiloco.spec import RunSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadNeeds:
    """What a workload adds to a node's memory. The defaults describe a run that learns
    from data."""

    has_worker: bool = False
    """Whether every node has a rollout worker, and not only one that was asked to serve."""
    num_step_trajectories: int = 0
    """The trajectories of one step, whose prefixes a worker's cache should hold."""
    has_reference_policy: bool = False
    """Whether the learner keeps an older copy of the trained weights, for a KL term."""


def workload_needs(spec: RunSpec) -> WorkloadNeeds:
    rl = spec.rl
    if rl is None:
        return WorkloadNeeds()
    return WorkloadNeeds(
        has_worker=True,
        num_step_trajectories=rl.num_groups_min * rl.group_size,
        has_reference_policy=bool(rl.kl_weight),
    )
