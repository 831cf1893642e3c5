"""Runs the service as a systemd user unit. See systemd.service(5) and systemd.syntax(7)."""

import json
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.service.job import (
    MARKER,
    NICE,
    NODE,
    STOP_TIMEOUT_S,
    Job,
    Role,
    complaint_of,
    home,
    run_tool,
)
from p2pdiloco_daemon.system.wsl import is_wsl

UNIT = "p2pdiloco.service"
"""The unit of a node. The units of the other roles have the role in their name."""

_BOOTED = Path("/run/systemd/system")
"""This directory exists if systemd is the init system; see sd_booted(3)."""

_HEAD = f"# {MARKER}\n# Command: "
"""The start of our unit files. The command follows as JSON, which `parse` reads back."""

_LAUNCHER = ("/bin/sh", "-c", 'exec "$@"', "sh")
"""Starts the command through a shell.

systemd refuses a program whose path has a quote or a backslash, but accepts any argument.
"""

_LOW_PRIORITY = (
    f"Nice={NICE}",
    "CPUWeight=10",
    "IOSchedulingClass=best-effort",
    "IOSchedulingPriority=7",
)

_SETTINGS = f"""\
# The supervisor restarts the node, with backoff. This restarts the supervisor if it is killed.
Restart=on-failure
RestartSec=60
RestartPreventExitStatus=2
# The node stops its own children, and replaces a learner that ran out of memory.
KillMode=mixed
OOMPolicy=continue
TimeoutStopSec={STOP_TIMEOUT_S}

[Install]
WantedBy=default.target
"""


class Systemd:
    """The `ServiceManager` for Linux."""

    def __init__(self, role: Role = NODE) -> None:
        self._role = role
        self._unit = UNIT if role == NODE else f"p2pdiloco-{role.name}.service"

    @property
    def path(self) -> Path:
        config = os.environ.get("XDG_CONFIG_HOME", "")
        base = Path(config) if os.path.isabs(config) else home() / ".config"
        return base / "systemd" / "user" / self._unit

    def render(self, job: Job, environment: Mapping[str, str]) -> bytes:
        words = (_quoted(word.replace("$", "$$")) for word in (*_LAUNCHER, *job.command))
        lines = [
            _HEAD + json.dumps(job.command),
            "",
            "[Unit]",
            f"Description=p2pdiloco {job.role.noun}",
            "# An uninstalled p2pdiloco is not tried over and over.",
            f"ConditionPathExists={str(job.python).replace('%', '%%')}",
            "",
            "[Service]",
            f"ExecStart={' '.join(words)}",
            *(f"Environment={_quoted(f'{name}={value}')}" for name, value in environment.items()),
            f"SyslogIdentifier={self.path.stem}",
            *(_LOW_PRIORITY if job.role == NODE else ()),
            _SETTINGS,
        ]
        return "\n".join(lines).encode()

    def parse(self, content: bytes) -> Job | None:
        head = _HEAD.encode()
        if content.startswith(head):
            with suppress(ValueError, RecursionError):
                return Job.of_command(json.loads(content.removeprefix(head).partition(b"\n")[0]))
        return None

    def require_usable(self) -> None:
        if shutil.which("systemctl") is None:
            raise UserError(_without_systemd(self._role))
        answer = run_tool("systemctl", "--user", *self._show("FragmentPath"), check=False)
        if answer.returncode and not _BOOTED.is_dir():
            raise UserError(_without_systemd(self._role))
        if answer.returncode:
            raise UserError(
                f"systemd has no session of this user ({complaint_of(answer)}), as after `su` or "
                f"`sudo`; log in as the user, or run `loginctl enable-linger {os.getuid()}` and "
                f"`export XDG_RUNTIME_DIR=/run/user/{os.getuid()}`"
            )
        loaded = answer.stdout.rstrip("\n")
        if os.path.exists(loaded) and os.path.realpath(loaded) != os.path.realpath(self.path):
            raise UserError(
                f"systemd has its {self._unit} from {loaded}, not from {self.path}; remove or "
                "rename that unit, or set XDG_CONFIG_HOME as it was when the service was installed"
            )

    def start(self) -> None:
        # Enabling by path makes systemd link the file, even if it has another XDG_CONFIG_HOME.
        _systemctl("enable", str(self.path))
        _systemctl("restart", self._unit)

    def stop(self) -> None:
        if self._property("LoadState") != "not-found":
            _systemctl("stop", self._unit)
            _systemctl("disable", self._unit)

    def forget(self) -> None:
        _systemctl("daemon-reload")
        # This command fails unless the unit is in the failed state.
        run_tool("systemctl", "--user", "reset-failed", self._unit, check=False)

    def is_running(self) -> bool:
        return self._property("ActiveState") == "active"

    def starts(self) -> str:
        if self._property("UnitFileState") != "enabled":
            install = f"p2pdiloco service install{self._role.flag}"
            return f"not by itself, because it is disabled; `{install}` enables it"
        if is_wsl():
            return (
                "when you open WSL, not with Windows, and stops soon after the last terminal "
                "closes, unless %UserProfile%\\.wslconfig has `instanceIdleTimeout=-1` under "
                "`[general]` and you have run `loginctl enable-linger`"
            )
        user = ("show-user", str(os.getuid()), "--property=Linger", "--value")
        if shutil.which("loginctl") and run_tool("loginctl", *user, check=False).stdout == "yes\n":
            return "at boot, and keeps running when you log out"
        return (
            "at login, and stops when you log out; `loginctl enable-linger` starts it at boot "
            "and keeps it running"
        )

    def _show(self, name: str) -> tuple[str, ...]:
        return "show", self._unit, f"--property={name}", "--value"

    def _property(self, name: str) -> str:
        return _systemctl(*self._show(name)).strip()


def _quoted(word: str) -> str:
    """Quotes a word for a unit file, in which `%` would begin a specifier."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'


def _systemctl(*arguments: str) -> str:
    return run_tool("systemctl", "--user", *arguments).stdout


def _without_systemd(role: Role) -> str:
    """Returns the message, with advice, for a machine on which systemd does not run."""
    if is_wsl():
        return (
            "this WSL runs without systemd; add the lines `[boot]` and `systemd=true` to "
            "/etc/wsl.conf, run `wsl --shutdown` in Windows, and try again; even then, a service "
            "runs only while WSL does"
        )
    command = "join --unless-ended" if role == NODE else role.command
    return (
        f"systemd does not run on this machine, as in most containers; make `p2pdiloco {command}` "
        "the container's command, or have this machine's init system start it"
    )
