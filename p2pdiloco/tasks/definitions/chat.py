"""Declares the task `chat`, which predicts the assistant's turns of conversations."""

from p2pdiloco.spec.task import TaskDefinition, TaskTraits

CHAT = TaskDefinition(
    task_class="tasks.chat:ChatTask",
    rows="chats",
    traits=TaskTraits(
        encoder="data.tokenizing.chat_encoder:SplittingEncoder",
        marks_answers=True,
        splits_chats=True,
    ),
)
