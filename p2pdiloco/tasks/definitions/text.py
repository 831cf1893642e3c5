"""Declares the task `text`, which predicts every token of documents."""

from p2pdiloco.spec.task import TaskDefinition, TaskTraits

TEXT = TaskDefinition(
    task_class="tasks.text:TextTask",
    rows="documents",
    traits=TaskTraits(encoder="data.tokenizing.examples:TextEncoder"),
)
