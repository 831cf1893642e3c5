"""The data of `join --data`, in a run whose members each bring their own.

Its shards never enter the `FileStore`, so they cannot be served.
"""

import json
from collections.abc import Sequence

from p2pdiloco.errors import UserError
from p2pdiloco.run_files import RunFiles
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.children.forkserver import Forkserver
from p2pdiloco_daemon.provision.job import Job, JobFailed, run_job
from p2pdiloco_daemon.provision.report import ProvisionReport
from p2pdiloco_daemon.storage.files import disk_access, write_whole

PATHS_FILE = "own-paths.json"

SILENCE_S = 1800.0
"""Listing a huge folder and writing the last shards report no progress."""


def own_paths(files: RunFiles, given: Sequence[str]) -> list[str]:
    """Remembers and returns the given paths, or else returns the remembered ones. Blocks."""
    path = files.root / PATHS_FILE
    try:
        remembered = [str(name) for name in json.loads(path.read_bytes())]
    except (OSError, ValueError, TypeError):
        remembered = []
    if not given and not remembered:
        raise UserError(
            "in this run each member trains on its own data, which never leaves its machine; "
            "name yours with --data FILE_OR_FOLDER"
        )
    if given and list(given) != remembered:
        with disk_access(path):
            files.root.mkdir(exist_ok=True)
        write_whole(path, json.dumps(given).encode(), ())
    return list(given) or remembered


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
        arguments=json.dumps([data, spec.task_name, str(files.root), paths]),
        first_answer_s=SILENCE_S,
        silence_s=SILENCE_S,
        forkserver=forkserver,
    )
    try:
        with report.working("Tokenizing this machine's data") as progress:
            await run_job(job, progress, report.add_data_note)
    except JobFailed as error:
        raise UserError(f"--data: {error}") from error
