"""Defines the command that a service runs, and installs or removes it through a manager.

A service file that we did not write is never touched.
"""

import json
import os
import subprocess
import tempfile
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from p2pdiloco.errors import ServiceError, UserError

MARKER = "Written by `p2pdiloco service install`, which replaces it without asking."
"""The comment in each of our service files. A file without it belongs to somebody else."""

NICE = 10
"""A node's niceness, at which the user's own programs get about nine tenths of a shared core.

A bootstrap peer or a relay keeps the usual priority, since other members wait for it.
"""

STOP_TIMEOUT_S = 60
"""How long the manager waits for the service to stop.

A node leaves within ten seconds, but it runs at a low priority and saves its state first.
"""

_TOOL_TIMEOUT_S = STOP_TIMEOUT_S + 30
"""The time limit for `systemctl` and `launchctl`, which may wait for the node to stop."""

_MODULE = ("-P", "-m", "p2pdiloco_daemon.service.supervisor")
"""The arguments that run the supervisor. Installed service files name it, so it must not move."""

_PATH_VARIABLES = ("XDG_DATA_HOME", "XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "SSL_CERT_FILE")
_OTHER_VARIABLES = ("HF_HUB_OFFLINE", "CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER")
"""A service does not inherit the shell's environment, so these variables are copied to it.

Tokens and proxy settings are left out, since they may hold secrets.
"""

_FILE_BYTES_MAX = 1 << 20
"""The most bytes that are read from a service file. Ours has about a thousand."""


@dataclass(frozen=True, slots=True)
class Role:
    """A kind of peer. A user may have one service of each."""

    name: str
    """The role's name in flags and file names."""
    command: str
    """The `p2pdiloco` command that runs such a peer."""
    noun: str
    """The role's name in messages."""

    @property
    def flag(self) -> str:
        """The flag that selects this role in a `service` command, with a leading space, or ""."""
        return "" if self == NODE else f" --{self.name}"


NODE, BOOTSTRAP_PEER, RELAY = ROLES = (
    Role("node", "join", "node"),
    Role("first-peer", "bootstrap", "bootstrap peer"),
    Role("relay", "relay", "relay"),
)


@dataclass(frozen=True, slots=True)
class Job:
    """What a service runs. All paths are absolute."""

    python: Path
    log_folder: Path
    """The folder for the service's log and its last note."""
    directory: Path
    """The peer's directory."""
    options: tuple[str, ...]
    """The options for the role's command."""
    role: Role = NODE

    @property
    def command(self) -> list[str]:
        """The command line that starts the supervisor."""
        role = () if self.role == NODE else (self.role.command,)
        places = str(self.log_folder), str(self.directory)
        return [str(self.python), *_MODULE, *places, *role, *self.options]

    @property
    def peer_arguments(self) -> list[str]:
        """The arguments with which the supervisor starts `p2pdiloco`."""
        return [self.role.command, f"--dir={self.directory}", *self.options]

    @staticmethod
    def of_arguments(python: str, log_folder: str, directory: str, *words: str) -> Job:
        """Builds a job from the supervisor's arguments. If they name no command, it is `join`."""
        named = next((role for role in ROLES if words[:1] == (role.command,)), None)
        options = words[1:] if named else words
        return Job(Path(python), Path(log_folder), Path(directory), options, named or NODE)

    @staticmethod
    def of_command(command: object) -> Job | None:
        """Parses a `command` from a service file. Returns None unless it starts our supervisor."""
        if isinstance(command, list) and all(isinstance(word, str) for word in command):
            match command:
                case [python, a, b, c, log_folder, directory, *options] if (a, b, c) == _MODULE:
                    return Job.of_arguments(python, log_folder, directory, *options)
        return None


class ServiceManager(Protocol):
    """The interface of systemd and launchd.

    The methods that talk to the manager raise UserError if this machine has none, and ServiceError
    for other failures.
    """

    @property
    def path(self) -> Path:
        """The path of the service's file."""

    def render(self, job: Job, environment: Mapping[str, str]) -> bytes:
        """Returns the content of the service's file."""

    def parse(self, content: bytes) -> Job | None:
        """Returns the job in a service file, or None unless `render` has written that file."""

    def require_usable(self) -> None:
        """Raises UserError unless this user can manage services here."""

    def start(self) -> None:
        """Starts the service now, and at each login."""

    def stop(self) -> None:
        """Stops the service now, and for later logins. The file stays."""

    def forget(self) -> None:
        """Tells the manager that the file was removed."""

    def is_running(self) -> bool: ...

    def starts(self) -> str:
        """Describes when the service starts and stops."""


def kept_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that say where a node's files are and which GPUs it may use."""
    paths = {}
    for name in _PATH_VARIABLES:
        value = environment.get(name)
        if not value:
            continue
        # The XDG specification treats a relative path as unset.
        if os.path.isabs(value) or not name.startswith("XDG_"):
            paths[name] = os.path.abspath(os.path.expanduser(value))
    return paths | {name: environment[name] for name in _OTHER_VARIABLES if name in environment}


def run_tool(*command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Runs a manager's tool. With `check`, an exit code other than 0 raises ServiceError."""
    shown = " ".join(command)
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_TOOL_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired:
        raise ServiceError(f"`{shown}` did not end in {_TOOL_TIMEOUT_S} s; try again") from None
    except OSError as error:
        raise ServiceError(f"`{shown}` cannot be run: {error.strerror}") from error
    if check and result.returncode:
        raise ServiceError(f"`{shown}` failed: {complaint_of(result)}")
    return result


def complaint_of(result: subprocess.CompletedProcess[str]) -> str:
    """Returns a failed tool's error output as one short line, or else its exit code."""
    return " ".join(result.stderr.split())[:300] or f"exit code {result.returncode}"


def home() -> Path:
    try:
        return Path.home()
    except RuntimeError:
        raise UserError("this user has no home directory; set HOME") from None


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
    _require_plain_text([*job.command, *environment.values()])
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


def _require_plain_text(words: Sequence[str]) -> None:
    """Refuses control characters and bytes that are not UTF-8, which no service file can hold."""
    for word in words:
        if any(unicodedata.category(character) in ("Cc", "Cs") for character in word):
            raise UserError(
                f"{json.dumps(word)} has a control character or is not UTF-8, so a service file "
                "cannot name it; rename it"
            )
