"""Runs the service as a launchd agent on macOS. See launchd.plist(5) and launchctl(1)."""

import os
import plistlib
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from xml.parsers.expat import ExpatError

from p2pdiloco.errors import ServiceError, UserError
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

_COMMENT = f"<!-- {MARKER} -->\n".encode()
_POLL_S = 0.5


class Launchd:
    """The `ServiceManager` for macOS."""

    def __init__(self, role: Role = NODE) -> None:
        self._label = f"p2pdiloco.{role.name}"
        self._domain = f"gui/{os.getuid()}"
        self._service = f"{self._domain}/{self._label}"

    @property
    def path(self) -> Path:
        return home() / "Library" / "LaunchAgents" / f"{self._label}.plist"

    def render(self, job: Job, environment: Mapping[str, str]) -> bytes:
        agent = {
            "Label": self._label,
            "ProgramArguments": job.command,
            "EnvironmentVariables": dict(environment),
            "WorkingDirectory": str(home()),
            "RunAtLoad": True,
            "KeepAlive": {"Crashed": True},  # the supervisor restarts the node, with backoff
            "ThrottleInterval": 60,
            "ExitTimeOut": STOP_TIMEOUT_S,
            # ProcessType Background would also keep the learner off the performance cores.
            **({"Nice": NICE, "LowPriorityIO": True} if job.role == NODE else {}),
        }
        return plistlib.dumps(agent).replace(b"<plist ", _COMMENT + b"<plist ", 1)

    def parse(self, content: bytes) -> Job | None:
        if _COMMENT in content:
            with suppress(ValueError, ExpatError):
                match plistlib.loads(content):
                    case {"ProgramArguments": command}:
                        return Job.of_command(command)
        return None

    def require_usable(self) -> None:
        answer = run_tool("launchctl", "print", self._domain, check=False)
        if answer.returncode:
            raise UserError(
                f"launchd has no desktop session of this user ({complaint_of(answer)}), as over "
                "ssh or after `sudo`; log in at the Mac's screen, and run this without `sudo`"
            )

    def start(self) -> None:
        run_tool("launchctl", "enable", self._service)
        run_tool("launchctl", "bootstrap", self._domain, str(self.path))

    def stop(self) -> None:
        # `bootout` may return before the agent has ended, and fails if the agent is not loaded.
        answer = run_tool("launchctl", "bootout", self._service, check=False)
        deadline = time.monotonic() + STOP_TIMEOUT_S + 10
        while self._description() is not None:
            if time.monotonic() > deadline:
                raise ServiceError(f"launchd did not unload {self._label}: {complaint_of(answer)}")
            time.sleep(_POLL_S)

    def forget(self) -> None:
        """Does nothing: launchd reads the folder of agents anew at each login."""

    def is_running(self) -> bool:
        return bool(re.search(r"^\s*pid = \d+$", self._description() or "", re.MULTILINE))

    def starts(self) -> str:
        return "at login, and stops when you log out"

    def _description(self) -> str | None:
        """Returns what launchd prints about the agent, or None if the agent is not loaded."""
        answer = run_tool("launchctl", "print", self._service, check=False)
        return None if answer.returncode else answer.stdout
