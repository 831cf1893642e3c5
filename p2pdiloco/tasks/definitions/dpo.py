"""Declares the task `dpo`, which prefers the chosen answer of a pair to the rejected one."""

from p2pdiloco.spec.task import TaskDefinition, TaskTraits

DPO = TaskDefinition(
    task_class="tasks.dpo:DpoTask",
    rows="pairs",
    traits=TaskTraits(
        encoder="data.tokenizing.pairs:PairEncoder",
        marks_answers=True,
        num_sequences=2,
        has_reference=True,
        loss_per="pair",
        accuracy_name="preference accuracy",
        accuracy_meaning="pairs in which the chosen answer has gained on the rejected one",
        rate_divisor=10,  # This is the ratio of TRL's rates for adapters.
        directions_agree=False,  # A fitted model follows the few pairs that it gets wrong.
    ),
    own_keys=("inner.dpo_beta",),
)
