"""The data of `join --data`, in a run whose members each bring their own.

Its shards never enter the `FileStore`, so they cannot be served.
"""

import asyncio
import json
from collections.abc import Sequence

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.provision.report import ProvisionReport
from p2pdiloco_daemon.storage.own_paths import remember_paths, remembered_paths
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.processes.job import Job, JobFailed, run_job

SILENCE_S = 1800.0
"""Listing a huge folder and writing the last shards report no progress."""


def own_paths(files: RunFiles, given: Sequence[str]) -> list[str]:
    """Returns the given paths, or else those that are remembered. Blocks."""
    if paths := list(given) or remembered_paths(files):
        return paths
    raise UserError(
        "in this run each member trains on its own data, which never leaves its machine; "
        "name yours with --data FILE_OR_FOLDER"
    )


async def tokenize(
    spec: RunSpec,
    files: RunFiles,
    paths: Sequence[str],
    report: ProvisionReport,
    forkserver: Forkserver | None,
) -> None:
    """Brings the shards in `files.data` up to date. UserError if the data cannot be used."""
    data = files.localized(spec).data.model_dump_json()
    job = Job(
        name="the tokenizer process",
        module="p2pdiloco_daemon.provision.tokenize_process",
        arguments=json.dumps([data, spec.data_format, str(files.root), paths]),
        first_answer_s=SILENCE_S,
        silence_s=SILENCE_S,
        forkserver=forkserver,
    )
    doing = "Reading" if spec.data_format == "images" else "Tokenizing"
    try:
        with report.working(f"{doing} this machine's data") as progress:
            await run_job(job, progress, report.add_data_note)
    except JobFailed as error:
        raise UserError(f"--data: {error}") from error
    await asyncio.to_thread(remember_paths, files, paths)
