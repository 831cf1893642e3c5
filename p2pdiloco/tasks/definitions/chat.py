"""Declares the task `chat`, which predicts the assistant's turns of conversations."""

from p2pdiloco.protocol.wire import PROTOCOL_VERSION_MIN
from p2pdiloco.spec.task import TaskDefinition, TaskTraits

CHAT = TaskDefinition(
    task_class="tasks.chat:ChatTask",
    rows="chats",
    traits=TaskTraits(
        encoder="data.tokenizing.splitting_encoder:SplittingEncoder",
        marks_answers=True,
        splits_chats=True,
    ),
    least_protocol=PROTOCOL_VERSION_MIN,
)
