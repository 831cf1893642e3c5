"""Prepares the data of `join --data`, in a run whose members each bring their own.

The shards of that data never enter the `FileStore`, so they cannot be served to peers.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path

from p2pdiloco.data.sharding.held_out import scored_on
from p2pdiloco.errors import UserError
from p2pdiloco.limits.settings import spare_threads
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.limits.record import load_record
from p2pdiloco_daemon.member.provision.child_calls import TOKENIZE, ByteCount, TokenizeRequest
from p2pdiloco_daemon.storage.join_options import remember_paths, remembered_paths
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.processes.call import ChildFailed, Timeouts, call_in_child
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.sensors import usable_cores
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

TIMEOUTS = Timeouts(first_progress_s=1800.0, next_progress_s=1800.0)
"""These limits are long, because listing a huge folder or writing the last shards reports no
progress."""


class OwnDataError(UserError):
    """The member's data is missing or unusable. The owner is told that, but not the message."""


def own_paths(files: RunFiles, given: Sequence[str]) -> list[str]:
    """Returns the given paths, or else the remembered ones, or raises UserError. It blocks."""
    paths = list(given) or remembered_paths(files)
    if paths:
        return paths
    raise OwnDataError(
        "in this run each member trains on its own data, which never leaves its machine; "
        "name yours with --data FILE_OR_FOLDER"
    )


async def tokenize(
    spec: RunSpec,
    files: RunFiles,
    paths: Sequence[str],
    settings: tuple[str, ...],
    report: ProvisionReport,
    forkserver: Forkserver | None,
) -> None:
    """Brings the shards in `files.data` up to date. Raises UserError if the data is unusable."""
    assert spec.task_definition.rows, "a script reads its own data"
    data = files.localized(spec).data
    num_cores = await asyncio.to_thread(_allowed_cores, files.root.parent)
    request = TokenizeRequest(data, spec.task_name, files.root, tuple(paths), settings, num_cores)
    doing = "Tokenizing" if spec.traits.has_sequences else "Reading"
    with report.working(f"{doing} this machine's data") as progress:

        async def show(count: ByteCount) -> None:
            progress(count.done, count.total)

        try:
            lines = await call_in_child(
                TOKENIZE, request, TIMEOUTS, on_progress=show, forkserver=forkserver
            )
        except UserError as error:
            raise OwnDataError(f"--data: {private(error)}") from error
        except ChildFailed as error:
            raise OwnDataError(f"--data: {doing.lower()} failed: {private(error)}") from error
    for line in lines:
        report.add_data_note(line)
    report.scored_on = await asyncio.to_thread(scored_on, spec, files)
    await asyncio.to_thread(remember_paths, files, paths)


def _allowed_cores(directory: Path) -> int:
    """Returns the threads that the node in this directory may train with. It blocks."""
    return load_record(directory).limits.threads or spare_threads(usable_cores())
