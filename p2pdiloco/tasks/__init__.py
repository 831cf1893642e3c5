"""What a run learns. A task is one file here and one line in `registry.TASKS`.

base    What a task is: a model, a trainer that makes steps of its batches, a score, and an export.
chat    The task `chat`: predict the assistant's turns of conversations.
rl/     Reinforcement learning: environments, episodes, losses and verification.
script  The task `script`: each member's own program trains the model.
text    The task `text`: predict every token of documents.
vision  The task `vision`: tell the class of an image.
"""

from typing import TYPE_CHECKING

from p2pdiloco.registry import TASKS, load
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles

if TYPE_CHECKING:
    from p2pdiloco.tasks.base import Task


def open_task(spec: RunSpec, files: RunFiles) -> "Task":
    """Returns the task of a run, on a peer that holds these files."""
    is_local = spec.task_name == "text" and spec.manifest is None
    task: type[Task] = load("tasks.text:LocalTextTask" if is_local else TASKS[spec.task_name].path)
    return task(spec, files)
