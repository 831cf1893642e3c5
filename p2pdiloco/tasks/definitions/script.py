"""Declares the task `script`, in which each member's own program trains the model."""

from p2pdiloco.spec.task import TaskDefinition, TaskTraits

SCRIPT = TaskDefinition(
    task_class="tasks.script:ScriptTask",
    rows=None,
    traits=TaskTraits(
        pipeline_tag=None,
        is_steered=False,  # The script sets its own batch and learning rates.
        why_not_evaluated="only the members' scripts can run the model",
    ),
)
