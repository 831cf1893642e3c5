"""Declares the task `rl`, which learns from the rewards of the swarm's rollouts.

The table [rl] selects the task and holds its keys.
"""

from p2pdiloco.spec import TRAJECTORY_TOKENS_MAX, RunSpec
from p2pdiloco.spec.task import TaskDefinition, TaskTraits


def _validate(spec: RunSpec) -> None:
    if spec.rl is None:
        raise ValueError("the task rl needs the table [rl]")
    if spec.task or spec.data.source == "own":
        raise ValueError('rl cannot be combined with task or data.source = "own"')
    if spec.data.eval_paths:
        raise ValueError("rl holds out its own tasks, and cannot use data.eval_paths")
    if spec.sync.strategy != "quorum":
        raise ValueError(f"rl needs sync.strategy quorum, got {spec.sync.strategy}")
    if spec.sync.pacing != "fixed" or spec.sync.gossip_below_quorum:
        raise ValueError("rl needs sync.pacing fixed and no sync.gossip_below_quorum")
    sequence_length = spec.data.sequence_length
    if sequence_length > TRAJECTORY_TOKENS_MAX:
        raise ValueError(
            "rl needs data.sequence_length, of a whole trajectory, to be at most "
            f"{TRAJECTORY_TOKENS_MAX}, got {sequence_length}"
        )
    if spec.rl.answer_tokens_max >= sequence_length:
        raise ValueError(
            "rl.answer_tokens_max must be smaller than data.sequence_length = "
            f"{sequence_length}, which a whole trajectory may have, "
            f"got {spec.rl.answer_tokens_max}"
        )
    if spec.rl.load_in_4bit and not spec.adapter:
        raise ValueError("rl.load_in_4bit is for the frozen base under an adapter; add [adapter]")


RL = TaskDefinition(
    task_class="tasks.rl.loop:RlTask",
    rows=None,
    traits=TaskTraits(
        is_steered=False,
        rolls_out=True,
        grace_least_s=2.0,  # Learners are idle anyway, and rollouts take longer.
        why_not_evaluated="an RL run has no held-out loss; the members' pages show the reward",
    ),
    validate=_validate,
)
