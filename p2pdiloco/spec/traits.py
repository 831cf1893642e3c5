"""Finds a task's traits for code that has no spec, but only a task's name or its data format.

The data format is the name under which the data pipeline knows a task. It is the task's own name,
except for two tasks whose formats are named after their rows.
"""

from collections.abc import Iterator, Mapping

from p2pdiloco.registry import TASK_DEFINITIONS, DataFormat
from p2pdiloco.spec.task import TaskDefinition, TaskTraits, task_definition

__all__ = ["TRAITS", "TaskTraits", "data_format_of", "definition_of_format", "task_traits"]

_FORMATS_OF_TASKS = {"dpo": "pairs", "vision": "images"}
_TASKS_OF_FORMATS = {data_format: name for name, data_format in _FORMATS_OF_TASKS.items()}


def data_format_of(name: str) -> DataFormat | None:
    """Returns the data format of the named task, or None if its nodes read no data."""
    if task_definition(name).rows is None:
        return None
    return _FORMATS_OF_TASKS.get(name, name)


def definition_of_format(data_format: DataFormat) -> TaskDefinition:
    """Returns the definition of the task that has this data format. Raises ValueError."""
    return task_definition(_TASKS_OF_FORMATS.get(data_format, data_format))


def task_traits(name: str | None) -> TaskTraits:
    """Returns the traits of the named task, or those of `text` if the name is unknown."""
    try:
        return task_definition(name or "text").traits
    except ValueError:  # Validating the spec reports it.
        return task_definition("text").traits


class _TraitsByFormat(Mapping[str, TaskTraits]):
    """A mapping that lists only the built-in tasks, but also finds those of installed packages."""

    def __getitem__(self, data_format: str) -> TaskTraits:
        try:
            return definition_of_format(data_format).traits
        except ValueError as error:
            raise KeyError(str(error)) from None

    def __iter__(self) -> Iterator[str]:
        return (_FORMATS_OF_TASKS.get(name, name) for name in TASK_DEFINITIONS)

    def __len__(self) -> int:
        return len(TASK_DEFINITIONS)


TRAITS: Mapping[str, TaskTraits] = _TraitsByFormat()
"""The traits of each task by its data format, or by its name if it reads no data."""
