"""What a run learns. A task is one file here and one line in `TASKS`."""

from p2pdiloco.run_files import RunFiles
from p2pdiloco.spec import RunSpec, TaskName
from p2pdiloco.tasks.base import Task
from p2pdiloco.tasks.chat import ChatTask
from p2pdiloco.tasks.rl import RlTask
from p2pdiloco.tasks.text import LocalTextTask, TextTask

TASKS: dict[TaskName, type[Task]] = {"text": TextTask, "chat": ChatTask, "rl": RlTask}


def open_task(spec: RunSpec, files: RunFiles) -> Task:
    """The task of a run, on a peer that holds these files."""
    if spec.task_name == "text" and spec.manifest is None:
        return LocalTextTask(spec, files)
    return TASKS[spec.task_name](spec, files)
