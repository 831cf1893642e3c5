"""Keeps a task's results on held-out examples on disk, so that an evaluation survives a restart.

The file is beside the shards, with which it is removed if a member's own data changes.
"""

import json
import time
from collections.abc import Callable
from importlib.metadata import version
from typing import TYPE_CHECKING

from pydantic import BaseModel, JsonValue

from p2pdiloco_daemon.storage.files import (
    disk_access,
    logging_store_errors,
    read_small,
    warn_skipped,
    write_whole,
)

if TYPE_CHECKING:
    from p2pdiloco.tasks.base import Task

FILE_NAME = "example-results.json"
UNSAVED_S_MAX = 5.0
"""Results are saved once they have taken this long. Quick evaluations thus rarely write."""


class _Saved(BaseModel):
    """The content of the file. Only results of the same release and precision are comparable."""

    release: str
    precision: str
    by_digest: dict[str, list[JsonValue]]


def restore_example_results(task: Task, precision: str) -> None:
    """Gives the task the results that an earlier process has computed in this precision."""
    path = task.files.data / FILE_NAME
    content = read_small(path) if path.exists() else None
    if content is None:
        return
    try:
        saved = _Saved.model_validate(json.loads(content))
    except ValueError:
        warn_skipped(path, "is damaged")
        return
    if (saved.release, saved.precision) == (version("p2pdiloco"), precision):
        task.evaluation_cache.restore(saved.by_digest)


def keep_example_results(
    task: Task,
    precision: str,
    on_count: Callable[[int, int], object],
    now: Callable[[], float] = time.monotonic,
) -> None:
    """Restores the task's results, and from now on saves and counts them as they are computed.

    `on_count` gets the examples that are done, and all those of the sample.
    """
    restore_example_results(task, precision)
    counted_at = now()
    unsaved_s = 0.0

    def on_progress(num_done: int, num_examples: int, is_new: bool) -> None:
        nonlocal counted_at, unsaved_s
        if is_new:
            unsaved_s += now() - counted_at
        if unsaved_s >= UNSAVED_S_MAX:
            _save(task, precision)
            unsaved_s = 0.0
        counted_at = now()
        on_count(num_done, num_examples)

    task.evaluation_cache.on_progress = on_progress


def _save(task: Task, precision: str) -> None:
    path = task.files.data / FILE_NAME
    results = task.evaluation_cache.by_digest
    # It uses `json`, because pydantic's own writer loses NaN.
    saved = {"release": version("p2pdiloco"), "precision": precision, "by_digest": results}
    with logging_store_errors():
        with disk_access(path):
            path.parent.mkdir(parents=True, exist_ok=True)
        write_whole(path, json.dumps(saved).encode(), ())
