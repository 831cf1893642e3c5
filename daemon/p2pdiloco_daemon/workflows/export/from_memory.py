"""The child process that exports a model which its parent holds in memory, as `train` does.

It reads only the run's files, so it works while the node's disk is full. It evaluates nothing: the
card gets the scores of the request. `launch.py` declares the call.
"""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from p2pdiloco.data.records import Progress
from p2pdiloco.export.card import Outcome, write_card
from p2pdiloco.export.conventions import SYSTEM_FILE
from p2pdiloco.export.origin import Origin
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import Scale
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.processes.call import serve
from p2pdiloco_daemon.system.processes.shared_memory import mapped_anchors
from p2pdiloco_daemon.system.progress import BYTE, Count
from p2pdiloco_daemon.workflows.export import checkpoint
from p2pdiloco_daemon.workflows.export.hints import hints_for
from p2pdiloco_daemon.workflows.export.launch import WRITE, WriteRequest, Written
from p2pdiloco_daemon.workflows.export.saved_models import NOT_EVALUATED, run_in

REPORT_PERIOD_S = 0.5


def _write(request: WriteRequest, report: Callable[[Count], None]) -> Written:
    quiet_libraries()
    folder = request.folder
    with run_in(request.directory) as (spec, files):
        task = open_task(spec, files)
        outcome = _outcome(task, request)
        warnings: list[str] = []
        if request.has_weights:
            sizes = [fragment.size for fragment in fragments_of(spec)]
            anchors = mapped_anchors(sys.stdin.fileno(), sizes)
            show = partial(_reporting, report)
            checkpoint.require_model_files(spec, files, show)
            warnings = checkpoint.write_export(
                request.directory, task, anchors, folder, outcome, gguf=request.gguf, show=show
            )
        else:
            _rewrite_card(task, folder, outcome)
    return Written(tuple(warnings), tuple(hints_for(folder)), tuple(hints_for(folder.absolute())))


def _rewrite_card(task: Task, folder: Path, outcome: Outcome) -> None:
    system_file = folder / SYSTEM_FILE
    with disk_access(folder):
        system = system_file.read_bytes().decode() if system_file.exists() else None
        write_card(folder, task.spec, Origin(task.spec, task.files), outcome, system)


def _outcome(task: Task, request: WriteRequest) -> Outcome:
    if request.evaluated:
        held_out = Scale.of_run(task.spec).describe(request.evaluated)
    else:
        held_out = NOT_EVALUATED if task.spec.shares_data else checkpoint.NO_SHARED_DATA
    return Outcome(
        num_merges=request.num_merges,
        tokens=request.tokens,
        held_out=held_out,
        members=checkpoint.credited_members(request.directory),
        general=checkpoint.general_chats_of(request.general),
    )


@contextmanager
def _reporting(report: Callable[[Count], None], what: str) -> Iterator[Progress]:
    """Stands in for a progress bar, and sends its counts to the parent."""
    due_at = 0.0

    def progress(done: int, total: int | None) -> None:
        nonlocal due_at
        if time.monotonic() >= due_at:
            report(Count(what.capitalize(), BYTE, done, total))
            due_at = time.monotonic() + REPORT_PERIOD_S

    yield progress


if __name__ == "__main__":
    serve(WRITE, _write)
