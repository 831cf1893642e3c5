"""The service's command, and the interface of a service manager."""

import json
import os
import subprocess
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from p2pdiloco.errors import ServiceError, UserError

MARKER = "Written by `p2pdiloco service install`, which replaces it without asking."
"""In a comment of each service file. A file without it is somebody else's."""

NICE = 10
"""The person's own programs get about nine tenths of a core for which they and a node
compete. A bootstrap peer or a relay keeps the usual priority, since others wait for it."""

STOP_TIMEOUT_S = 60
"""A node leaves within ten seconds, but it runs at a low priority and saves its state first."""

_TOOL_TIMEOUT_S = STOP_TIMEOUT_S + 30
"""`systemctl` and `launchctl` may wait for the node to stop."""

_MODULE = ("-P", "-m", "p2pdiloco_daemon.service.supervisor")
"""Installed service files name it, so it must not move."""

_PATH_VARIABLES = ("XDG_DATA_HOME", "XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "SSL_CERT_FILE")
_OTHER_VARIABLES = ("HF_HUB_OFFLINE", "CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER")
"""A service does not inherit the shell's variables. Tokens and proxies may hold secrets."""


@dataclass(frozen=True, slots=True)
class Role:
    """A kind of peer. A user may have one service of each."""

    name: str
    """As in flags and file names."""
    command: str
    """The `p2pdiloco` command that runs it."""
    noun: str
    """As in messages."""

    @property
    def flag(self) -> str:
        """What follows a `service` action to choose this role, with its space."""
        return "" if self == NODE else f" --{self.name}"


NODE, FIRST_PEER, RELAY = ROLES = (
    Role("node", "join", "node"),
    Role("first-peer", "bootstrap", "bootstrap peer"),
    Role("relay", "relay", "relay"),
)


@dataclass(frozen=True, slots=True)
class Job:
    """All paths are absolute."""

    python: Path
    notes: Path
    """The folder of the service's log and of its last note."""
    directory: Path
    """The peer's."""
    options: tuple[str, ...]
    """Of the role's command."""
    role: Role = NODE

    @property
    def command(self) -> list[str]:
        role = () if self.role == NODE else (self.role.command,)
        places = str(self.notes), str(self.directory)
        return [str(self.python), *_MODULE, *places, *role, *self.options]

    @property
    def peer_arguments(self) -> list[str]:
        return [self.role.command, f"--dir={self.directory}", *self.options]

    @staticmethod
    def of_arguments(python: str, notes: str, directory: str, *words: str) -> "Job":
        """Reads the supervisor's arguments. Without the name of a command, it is `join`."""
        named = next((role for role in ROLES if words[:1] == (role.command,)), None)
        options = words[1:] if named else words
        return Job(Path(python), Path(notes), Path(directory), options, named or NODE)

    @staticmethod
    def of_command(command: object) -> "Job | None":
        if isinstance(command, list) and all(isinstance(word, str) for word in command):
            match command:
                case [python, a, b, c, notes, directory, *options] if (a, b, c) == _MODULE:
                    return Job.of_arguments(python, notes, directory, *options)
        return None


class ServiceManager(Protocol):
    """The methods that ask the manager raise UserError where there is none, else ServiceError."""

    @property
    def path(self) -> Path:
        """The path of the service's file."""

    def render(self, job: Job, environment: Mapping[str, str]) -> bytes: ...

    def parse(self, content: bytes) -> Job | None:
        """Returns None unless `render` made it."""

    def require_usable(self) -> None: ...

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
    """The variables that say where a node's files are and which GPUs it may use."""
    paths = {
        name: os.path.abspath(os.path.expanduser(value))
        for name in _PATH_VARIABLES
        if (value := environment.get(name))
        and (os.path.isabs(value) or not name.startswith("XDG_"))  # else it counts as unset
    }
    return paths | {name: environment[name] for name in _OTHER_VARIABLES if name in environment}


def require_plain_text(words: Sequence[str]) -> None:
    """Refuses control characters and bytes that are not UTF-8, which no service file can hold."""
    for word in words:
        if any(unicodedata.category(character) in ("Cc", "Cs") for character in word):
            raise UserError(
                f"{json.dumps(word)} has a control character or is not UTF-8, so a service file "
                "cannot name it; rename it"
            )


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
    return " ".join(result.stderr.split())[:300] or f"exit code {result.returncode}"


def home() -> Path:
    try:
        return Path.home()
    except RuntimeError:
        raise UserError("this user has no home directory; set HOME") from None
