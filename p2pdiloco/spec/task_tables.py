"""The tables of tasks that `registry` had up to 0.5.0, derived from the definitions.

`_compat.py` offers them under their old names. Our code uses `task.py` instead.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from p2pdiloco.registry import TASK_DEFINITIONS, DataFormat
from p2pdiloco.spec.task import data_task_names, task_definition
from p2pdiloco.spec.traits import data_format_of


class TaskEntry(NamedTuple):
    """The "module:name" of a task's class, and its data format."""

    path: str
    data_format: DataFormat | None


TASKS: Mapping[str, TaskEntry] = MappingProxyType(
    {
        name: TaskEntry(task_definition(name).task_class, data_format_of(name))
        for name in TASK_DEFINITIONS
    }
)
"""The built-in tasks by name. The table is read-only, as adding an entry would register nothing."""

DATA_TASKS = data_task_names()
