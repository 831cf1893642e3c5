"""The tasks, which define what a run learns.

Each task has a class in this package, a file in `definitions/` and a line in the registry.
`base.py` says what a task provides: a model, a trainer, an evaluation and an export. Read `text.py`
for the simplest task, and `rl/` for reinforcement learning.
"""

from typing import TYPE_CHECKING

from p2pdiloco.registry import load
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles

if TYPE_CHECKING:
    from p2pdiloco.tasks.base import Task


def open_task(spec: RunSpec, files: RunFiles) -> Task:
    """Returns the task of a run, on a peer that holds these files."""
    task: type[Task] = load(spec.task_definition.task_class)
    return task(spec, files)
