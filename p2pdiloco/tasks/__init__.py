"""What a run learns. A task is one file here and one line in `TASKS`."""

from pkgutil import resolve_name
from typing import TYPE_CHECKING

from p2pdiloco.run_files import RunFiles
from p2pdiloco.spec import RunSpec, TaskName

if TYPE_CHECKING:
    from p2pdiloco.tasks.base import Task

TASKS: dict[TaskName, str] = {
    "text": "text:TextTask",
    "chat": "chat:ChatTask",
    "rl": "rl.task:RlTask",
}


def open_task(spec: RunSpec, files: RunFiles) -> "Task":
    """The task of a run, on a peer that holds these files."""
    is_local = spec.task_name == "text" and spec.manifest is None
    name = "text:LocalTextTask" if is_local else TASKS[spec.task_name]
    task: type[Task] = resolve_name(f"{__name__}.{name}")
    return task(spec, files)
