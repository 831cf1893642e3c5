"""What a run learns. A task is one file here and one line in `registry.TASKS`.

`base.py` says what a task provides: a model, a trainer, an evaluation and an export. Read `text.py`
as the plainest one, and `rl/` for reinforcement learning.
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
