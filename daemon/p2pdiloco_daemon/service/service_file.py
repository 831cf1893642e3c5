"""Installs and removes the service's file, and never touches a file that we did not write."""

import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pdiloco.errors import ServiceError, UserError
from p2pdiloco_daemon.service.job import Job, ServiceManager, require_plain_text

_FILE_BYTES_MAX = 1 << 20
"""The most bytes that are read from a service file. Ours has about a thousand."""


def installed_job(manager: ServiceManager) -> Job | None:
    """Returns the installed job, or None. Raises UserError if the file is somebody else's."""
    path = manager.path
    if not os.path.lexists(path):
        return None
    if os.path.isfile(path):
        with _file_access(path), path.open("rb") as file:
            job = manager.parse(file.read(_FILE_BYTES_MAX))
            if job:
                return job
    raise UserError(
        f"{path} was not written by `p2pdiloco service install`, so it is left as it is; "
        "remove or rename it if this command is to manage the service"
    )


def install(manager: ServiceManager, job: Job, environment: Mapping[str, str]) -> Job | None:
    """Writes the service's file and starts the service. Returns the job that it replaces, if
    any."""
    require_plain_text([*job.command, *environment.values()])
    before = installed_job(manager)
    manager.require_usable()
    _write(manager.path, manager.render(job, environment))
    try:
        if before:
            manager.stop()
        manager.start()
    except ServiceError:
        if not before:  # Otherwise the service would start at the next login, despite the error.
            with suppress(ServiceError):
                manager.stop()
            with _file_access(manager.path):
                manager.path.unlink()
        raise
    return before


def remove(manager: ServiceManager) -> Job | None:
    """Stops the service and removes its file. Returns the job that it had, if any."""
    job = installed_job(manager)
    if job:
        manager.require_usable()
        manager.stop()
        with _file_access(manager.path):
            manager.path.unlink(missing_ok=True)
        manager.forget()
    return job


def _write(path: Path, content: bytes) -> None:
    with _file_access(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".p2pdiloco-", dir=path.parent) as scratch:
            draft = Path(scratch, "draft")
            draft.write_bytes(content)
            draft.chmod(0o600)  # A bootstrap peer's options may hold a relay's ticket.
            draft.replace(path)


@contextmanager
def _file_access(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UserError(
            f"{path} cannot be used: {error.strerror}; check its folder's permissions"
        ) from error
