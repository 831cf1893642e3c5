"""Starts, calls and restarts the process that runs a task's code.

An RL run may carry a Python file of its owner's, which defines rewards, tools or an environment.
That file runs only in a child process (`child.py`), which answers each line of JSON with one line.
A timeout or a crash ends the process, and the caller then calls `start` again. All calls block.

The limits on time and memory guard against mistakes. They are not a sandbox: the code can do
whatever the user can.
"""

import json
import os
import re
import select
import shutil
import signal
import site
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel, JsonValue, ValidationError

from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Message
from p2pdiloco.tasks.rl.environments import EnvironmentFailed
from p2pdiloco_bootstrap.children import guarded_group
from p2pdiloco_daemon.system.processes.parent_death import bound_command

LOAD_S = 90.0
"""The timeout for loading the file. On a busy machine, importing TRL takes most of this time."""
GRACE_S = 2.0
"""The process ends itself when its time is up, and is killed this much later."""
REPLY_BYTES_MAX = 1 << 20
"""The largest reply, which exceeds the text of the longest trajectory."""
_READ_BYTES = 1 << 16
_KEPT_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH")


@dataclass(frozen=True, slots=True, kw_only=True)
class Code:
    """A file that may be run, with its limits."""

    path: Path
    digest: str
    """The SHA-256 that the file must have. The process refuses to run any other content."""
    name: str
    """The file's name in messages."""
    timeout_s: float
    reward_timeout_s: float
    memory_mb: int
    scratch: Path
    """The folder in which each process gets a working directory."""
    shows_prints: bool = False
    """Whether the code's output goes to our stderr, instead of being discarded."""


class Reply(BaseModel):
    """Any reply of the process. Each kind of request fills only some of the fields."""

    reply: str | list[Message] | None = None
    """The prompt, or the environment's reply to an answer. For "describe", it is a summary.
    After an answer, None says that the trajectory is over."""
    rewards: list[str] = []
    """The names of the sources of rewards."""
    scores: list[list[float | None]] = []
    """For each trajectory of a group, the score from each source."""
    totals: list[float | None] = []
    """For each trajectory of a group, its reward."""
    has_environment: bool = False
    tools: list[JsonValue] = []
    error: str | None = None
    line: int | None = None
    """The line of the owner's file at which `error` arose."""
    function: str | None = None
    """The owner's function that had been called then."""
    is_fatal: bool = False
    """Whether the process must not be used again, as after it has run out of memory."""


class CodeProcess:
    """The process that runs a task's code. One thread at a time may use it; any may `close` it."""

    def __init__(self, code: Code) -> None:
        self.code = code
        self._child: _Child | None = None
        self._is_closed = False
        self._lock = threading.Lock()

    @property
    def is_running(self) -> bool:
        return self._child is not None and self._child.is_idle()

    def start(self) -> None:
        """Starts a new process, which loads the file. Raises `EnvironmentFailed`."""
        self._stop()
        with self._lock:
            if self._is_closed:
                raise self.failure("it has been stopped")
            try:
                self._child = _Child(self.code)
            except OSError as error:
                raise self.failure(f"its process cannot be started: {error}") from error
        try:
            self.ask(
                {"do": "load", "path": str(self.code.path), "digest": self.code.digest}, LOAD_S
            )
        except EnvironmentFailed:
            self._stop()
            raise

    def ask(
        self, request: Mapping[str, object], timeout_s: float | None = None, key: str = ""
    ) -> Reply:
        """Returns the process's reply, or raises `EnvironmentFailed` with the cause. The process
        survives a plain exception. `key` is the spec's key that has set `timeout_s`, if any."""
        if timeout_s is None:
            return self.ask(request, self.code.timeout_s, "rl.code_timeout_s")
        child = self._child
        if child is None:
            raise self.failure("it has been stopped")
        try:
            reply = child.ask(request, timeout_s)
        except (OSError, ValueError) as error:
            cause = child.cause(error, f"{timeout_s:g} s ({key})" if key else f"{timeout_s:g} s")
            line, function = child.last_place()
            reply = Reply(error=cause, line=line, function=function, is_fatal=True)
        if reply.is_fatal:
            self._stop()
        if reply.error is not None:
            is_named = reply.function and reply.function.isidentifier()  # unlike "<module>"
            cause = f"{reply.error} (in {reply.function})" if is_named else reply.error
            raise self.failure(cause, reply.line)
        return reply

    def failure(self, cause: str, line: int | None = None) -> EnvironmentFailed:
        """Returns, for the caller to raise, an error that names the file and the line."""
        place = f"{self.code.name}, line {line}" if line else self.code.name
        return EnvironmentFailed(shown(f"{place}: {cause}"))

    def close(self) -> None:
        self._is_closed = True
        self._stop()

    def _stop(self) -> None:
        with self._lock:
            child = self._child
            self._child = None
        if child:
            child.close()


class _Child:
    """One process with its channel and working directory."""

    def __init__(self, code: Code) -> None:
        self._path = code.path
        with ExitStack() as stack:
            code.scratch.mkdir(parents=True, exist_ok=True)
            home = tempfile.mkdtemp(dir=code.scratch)
            stack.callback(shutil.rmtree, home, ignore_errors=True)
            # The process writes its stack to this file when it times out or crashes.
            self._trace = stack.enter_context(tempfile.TemporaryFile(dir=code.scratch))
            ours, theirs = socket.socketpair()
            self._channel = stack.enter_context(ours)
            with theirs:
                group = stack.enter_context(guarded_group())
                self._process = _spawn(code, home, group, theirs.fileno(), self._trace.fileno())
            stack.callback(self._kill)
            self._resources = stack.pop_all()

    def is_idle(self) -> bool:
        """Returns whether the process is alive and silent.

        Its death or unasked output makes the channel readable.
        """
        poll = select.poll()
        with suppress(ValueError):  # it has just been closed
            poll.register(self._channel, select.POLLIN)
            return not poll.poll(0)
        return False

    def ask(self, request: Mapping[str, object], timeout_s: float) -> Reply:
        deadline = time.monotonic() + timeout_s + GRACE_S
        self._channel.settimeout(timeout_s + GRACE_S)
        self._channel.sendall(json.dumps({**request, "timeout_s": timeout_s}).encode() + b"\n")
        line = bytearray()
        while not line.endswith(b"\n"):
            self._channel.settimeout(max(deadline - time.monotonic(), 1e-3))
            data = self._channel.recv(_READ_BYTES)
            if not data:
                raise ConnectionError
            line += data
            if len(line) > REPLY_BYTES_MAX:
                raise ValueError(f"it replied with more than {REPLY_BYTES_MAX:,} bytes")
        try:
            return Reply.model_validate_json(line)
        except ValidationError:
            raise ValueError("its reply cannot be read") from None

    def cause(self, error: Exception, limit: str) -> str:
        """Explains an error of `ask`. `limit` is the time limit in words."""
        if isinstance(error, ValueError):
            return str(error)
        # The process's own timer ends it by SIGALRM. A process that is silent but still alive
        # counts as timed out too.
        status = -signal.SIGALRM
        if not isinstance(error, TimeoutError):
            with suppress(subprocess.TimeoutExpired):
                status = self._process.wait(GRACE_S)
        if status == -signal.SIGALRM:
            return f"it took more than {limit}"
        how = signal.strsignal(-status) if status < 0 else f"exit status {status}"
        return f"its process ended ({how})"

    def last_place(self) -> tuple[int | None, str | None]:
        """Returns the `line` and `function` at which the process died, if its trace shows them."""
        with suppress(OSError, ValueError):
            trace = os.pread(self._trace.fileno(), _READ_BYTES, 0).decode(errors="replace")
            ending = re.escape(f"{self._path.parent.name}/{self._path.name}")
            # faulthandler writes `File "PATH", line N in NAME` for each frame, the innermost first.
            if frames := re.findall(rf'{ending}", line (\d+) in (\S+)', trace):
                return int(frames[0][0]), frames[-1][1]
        return None, None

    def close(self) -> None:
        self._resources.close()

    def _kill(self) -> None:
        self._process.kill()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(GRACE_S)


def _spawn(
    code: Code, home: str, group: int, channel_fd: int, trace_fd: int
) -> subprocess.Popen[bytes]:
    output = 2 if code.shows_prints else subprocess.DEVNULL  # Descriptor 2 is our stderr.
    arguments = map(str, (channel_fd, trace_fd, code.memory_mb))
    return subprocess.Popen(
        bound_command("p2pdiloco_daemon.training.rl.user_code.child", *arguments),
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        pass_fds=(channel_fd, trace_fd),
        cwd=home,
        env=_environment(home),
        process_group=group,  # Whatever the code starts is killed with this group.
    )


def _environment(home: str) -> dict[str, str]:
    """Returns the child's environment variables.

    It inherits only those that locate packages, and gets fixed values where machines would
    otherwise disagree.
    """
    kept = {name: os.environ[name] for name in _KEPT_VARIABLES if name in os.environ}
    paths = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    return kept | {
        "PYTHONPATH": os.pathsep.join(map(os.path.abspath, paths)),
        "PYTHONUSERBASE": site.getuserbase(),
        **dict.fromkeys(("HOME", "TMPDIR"), home),
        **dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1"),
        **dict.fromkeys(("PYTHONUTF8", "PYTHONUNBUFFERED"), "1"),
        "PYTHONHASHSEED": "0",
        "TZ": "UTC",
    }
