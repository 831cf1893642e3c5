"""Real bootstrap peers and nodes, each with its log, status and child processes."""

import contextlib
import http.client
import json
import os
import re
import signal
import socket
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import filterfalse, islice
from pathlib import Path
from weakref import WeakSet

import psutil

from benchmarks.harness.launchers import EXECUTED, FORKED, LOOPBACK, Launcher, Machine
from benchmarks.harness.small_run import ALGORITHMS, SPEC, require_algorithm
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import remove_leftovers
from p2pdiloco_bootstrap.membership import relay_ticket
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import PREFIX, read_invite
from p2pdiloco_daemon.member.delivery_lease import has_lease, revoke_lease
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.control import request_headers
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.layout import is_in_use
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE, PEER_KEY
from p2pdiloco_daemon.storage.page_file import noted_page
from p2pdiloco_daemon.training.learner.handshake import SOCKET_OWNER

PATIENCE_S = 400.0
"""On a slow machine that runs other things too, where importing torch alone may take minutes."""

LEAVE_S = 60.0
"""A node promises to be out within ten seconds; here others may have the processors just then."""

PORT_BLOCKS = range(20_000, 29_000, 100)
"""The kernel may give a port from 32,768 on to any socket, before a daemon has bound it."""

LOG_LINES_SHOWN = 40
"""A failed wait shows this many of the last lines of each daemon's log."""

_UNENDED: WeakSet[Daemon] = WeakSet()
"""The daemons that this process has started and not yet cleared away, living or not."""

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_until[T](what: str, condition: Callable[[], T | None], timeout_s: float = PATIENCE_S) -> T:
    """Returns the first true value of `condition`, which is asked five times a second.

    A timeout shows the ends of the daemons' logs, because their directories may not be kept.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        if value := condition():
            return value
        if time.monotonic() >= deadline:
            error = AssertionError(f"not within {timeout_s:.0f} s: {what}")
            for tail in _log_tails():
                error.add_note(tail)
            raise error
        time.sleep(0.2)


def _log_tails() -> Iterator[str]:
    for log in sorted({daemon.log for daemon in _UNENDED}):
        with contextlib.suppress(OSError):
            lines = log.read_text(errors="replace").splitlines()
            yield "\n".join([f"--- the end of {log}", *lines[-LOG_LINES_SHOWN:]])


def free_port(count: int = 1) -> int:
    """Returns the first of `count` neighbouring ports, which stay free until a test binds them."""
    while True:
        first, *others = islice(_OWN_PORTS, count)
        if others == list(range(first + 1, first + count)):
            return first


def _own_ports() -> Iterator[int]:
    """Yields free ports that no other process of this harness gets while this one lives.

    It claims a block of them by keeping the first one bound.
    """
    with contextlib.ExitStack() as claims:
        for first in PORT_BLOCKS:
            with contextlib.suppress(OSError):
                claims.enter_context(socket.create_server(("127.0.0.1", first)))
                yield from filter(_is_free, range(first + 1, first + PORT_BLOCKS.step))


def _is_free(port: int) -> bool:
    with contextlib.suppress(OSError), socket.socket() as probe:
        probe.bind(("127.0.0.1", port))
        return True
    return False


_OWN_PORTS = _own_ports()


def _listen_host(machine: Machine) -> str:
    return "127.0.0.1" if machine is LOOPBACK else "0.0.0.0"


class Daemon:
    """A `p2pdiloco` process and what it started; its output is in `log`."""

    def __init__(
        self,
        directory: Path,
        arguments: Sequence[str],
        machine: Machine = LOOPBACK,
        launcher: Launcher = FORKED,
    ) -> None:
        self.directory = directory
        self.machine = machine
        self.log = directory.with_suffix(".log")
        environment = {
            "HF_HOME": str(Path.home() / ".cache" / "huggingface"),  # keeps downloaded models
            **os.environ,
            "HOME": str(self._home),
            "XDG_DATA_HOME": "",
            "PYTHONUNBUFFERED": "1",
        }
        with self.log.open("ab") as log:
            self.process = launcher.start(arguments, machine, log.fileno(), environment)
        self._children: list[psutil.Process] = []
        _UNENDED.add(self)

    @property
    def name(self) -> str:
        return self.directory.name

    @property
    def _home(self) -> Path:
        return self.directory.parent / "home"

    @property
    def is_alive(self) -> bool:
        return self.process.poll() is None

    def words(self) -> str:
        """Returns its log, which includes that of earlier processes in its directory."""
        return self.log.read_text(errors="replace")

    def line_starting(self, prefix: str) -> str:
        """Waits for the first such line of its log. Fails if it ends."""

        def look() -> str | None:
            assert self.is_alive, self.words()
            return next(
                (each for each in self.words().splitlines() if each.startswith(prefix)), None
            )

        return wait_until(f"{self.name} to say {prefix}", look)

    def daemon(self) -> psutil.Process:
        return psutil.Process(self.process.pid)

    def children(self) -> list[psutil.Process]:
        """Returns all descendants that this or an earlier call has seen, living or not."""
        with contextlib.suppress(psutil.NoSuchProcess):
            # The id of a daemon that has ended may be another process's.
            living = self.daemon().children(recursive=True) if self.is_alive else []
            self._children += [child for child in living if child not in self._children]
        return self._children

    def learner(self) -> psutil.Process | None:
        return self._child("p2pdiloco_daemon.training.learner.child.process")

    def rollout_worker(self) -> psutil.Process | None:
        """Returns the process in which the worker runs."""
        return self._child("p2pdiloco_daemon.training.rl.worker.process") or self.learner()

    def _child(self, word: str) -> psutil.Process | None:
        return next((c for c in self.children() if is_running(c) and word in words_of(c)), None)

    def kill(self) -> None:
        """Sends SIGKILL to the daemon alone."""
        self.children()
        self.process.kill()
        self.process.wait()

    def terminate(self) -> None:
        self.children()
        self.process.send_signal(signal.SIGTERM)

    def leave(self) -> None:
        """Sends SIGTERM, after which it must be gone soon."""
        self.terminate()
        self.process.wait(LEAVE_S)

    def orphans(self) -> list[psutil.Process]:
        """Returns the descendants that still run."""
        return [child for child in self.children() if is_running(child)]

    def left_nothing(self) -> bool:
        return not self.orphans()

    def end(self) -> None:
        """Kills whatever is left of it."""
        self.kill()
        if has_lease(self.directory):  # it has left a process that serves the final model
            revoke_lease(self.directory)
        for child in self.orphans():
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        wait_until(f"the processes of {self.name} to end", self.left_nothing, LEAVE_S)
        # We have adopted its orphans. As zombies, they would slow every search for a process.
        for child in self.children():
            with contextlib.suppress(ChildProcessError):  # Its own parent has reaped it.
                if child.is_running():
                    os.waitpid(child.pid, os.WNOHANG)
        _UNENDED.discard(self)
        # `train` uses default directories, which a running daemon may have taken over.
        defaults = (Path(folder) for folder, _, files in os.walk(self._home) if "lock" in files)
        for directory in (self.directory, *filterfalse(is_in_use, defaults)):
            for key in (SOCKET_OWNER, IDENTITY_FILE, PEER_KEY, "follow"):
                remove_leftovers(directory / key)


class PagedDaemon(Daemon):
    """A daemon that names its status page in its log."""

    _page: str | None = None
    _token = ""
    _log_start = 0

    @property
    def page(self) -> str:
        """The bare address of its page, once it has one."""
        return wait_until(f"the page of {self.name}", self._find_page)

    @property
    def token(self) -> str:
        """The token of its page, once that answers. A supervised daemon does not print it."""
        if not self._token:
            self.get()
        return self._token

    @property
    def page_with_token(self) -> str:
        return f"{self.page}/?token={self.token}"

    @property
    def port(self) -> int:
        """The port of its page."""
        return int(self.page.rpartition(":")[2])

    def _find_page(self) -> str | None:
        if self._page is None:
            with self.log.open(errors="replace") as log:
                log.seek(self._log_start)
                told = re.search(r"the status page is at (\S+)/(?:\?token=\w+)?\n", log.read())
            self._page = told[1] if told else None
        return self._page

    def status(self) -> JsonObject | None:
        """Returns None while it starts, is busy or dead."""
        page = self._find_page()
        if page is None:
            return None
        url = f"{page}/api/status?token={self._token}"
        try:
            status: JsonObject = json.loads(self.ask(url, timeout_s=2))
        except OSError, ValueError, http.client.HTTPException:
            return None
        noted = noted_page(Path(status["directory"])) if status.get("is_redacted") else None
        if noted is None or noted.token == self._token:
            return status
        self._token = noted.token
        return self.status()

    def get(self) -> JsonObject:
        """Waits for its status."""
        return self.until("a status", lambda _: True)

    def until(
        self, what: str, holds: Callable[[JsonObject], object], timeout_s: float = PATIENCE_S
    ) -> JsonObject:
        """Returns the first status for which the condition holds. Fails if the node ends."""

        def look() -> JsonObject | None:
            assert self.is_alive, f"{self.name} has ended before {what}:\n{self.words()}"
            return status if (status := self.status()) and holds(status) else None

        try:
            return wait_until(f"{self.name}: {what}", look, timeout_s)
        except AssertionError as error:
            error.add_note(self._describe())
            raise

    def _describe(self) -> str:
        """Returns its sentence and its processes, which tell a starved one from a blocked one."""
        lines = [str((self.status() or {}).get("sentence", "its page does not answer"))]
        for child in self.orphans():
            with contextlib.suppress(psutil.Error):
                name, cpu_s = " ".join(child.cmdline())[:80], sum(child.cpu_times()[:2])
                lines.append(f"{name}: {child.status()} after {cpu_s:.1f} s of CPU time")
        return "\n".join(lines)

    def ask(self, request: str | urllib.request.Request, timeout_s: float = PATIENCE_S) -> bytes:
        """Returns the answer of its page, or raises HTTPError."""

        def ask() -> bytes:
            with _DIRECT.open(request, timeout=timeout_s) as response:
                answer: bytes = response.read()
                return answer

        return self.machine.call(ask)


def is_running(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def words_of(process: psutil.Process) -> list[str]:
    """Returns a process's name and the words of its command line, or none if it has ended."""
    with contextlib.suppress(psutil.NoSuchProcess):
        # A forked process has its whole command line in the first argument.
        return [process.name(), *" ".join(process.cmdline()).split()]
    return []


_RUNS: dict[tuple[object, ...], dict[Path, bytes]] = {}
"""The owner's files, by all that has gone into the signed run. Making first weights takes seconds.
"""


def _contents(root: Path, *patterns: str) -> dict[Path, bytes]:
    found = [path for pattern in patterns for path in root.glob(pattern)]
    return {path.relative_to(root): path.read_bytes() for path in found}


def _restore(contents: Mapping[Path, bytes], root: Path) -> None:
    for path, content in contents.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(content)


class BootstrapProcess(PagedDaemon):
    """The bootstrap peer of a run, whose `spec` is TOML, or None if `root` has a run.toml already.

    Again in the same `root` it is the same peer, at the same address where `port` is named.
    """

    def __init__(
        self,
        root: Path,
        machine: Machine = LOOPBACK,
        port: int = 0,
        spec: str | None = SPEC,
        launcher: Launcher = FORKED,
        evaluates: bool = False,
        options: Sequence[str] = (),
    ) -> None:
        described, directory = root / "run.toml", root / "boot"
        is_new, origin = not directory.exists(), (spec, launcher, *options)
        if spec:
            described.write_text(spec)
            if is_new:
                _restore(_RUNS.get(origin, {}), root)
        Identity.load_or_create(root / "run.key")
        directory.with_suffix(".log").unlink(missing_ok=True)
        where = ["--dir", str(directory), "--listen", _listen_host(machine), "--port", str(port)]
        where += ["--no-upnp"] if machine is LOOPBACK else []
        options = ["--status-port", "0", *([] if evaluates else ["--no-evaluate"]), *options]
        arguments = ["bootstrap", str(described), *where, *options]
        super().__init__(directory, arguments, machine, launcher)
        self.invite = self.line_starting(PREFIX)
        self.line_starting("reached at ")  # A new run's invite comes before it is signed.
        if spec in ALGORITHMS:
            require_algorithm(self.spec, ALGORITHMS[spec])
        if spec and is_new and "paths" not in spec:  # The owner's files may differ by test.
            _RUNS[origin] = _contents(
                root, "run.key", "boot/run.spec", "boot/genesis/*", "boot/run-files/*/*"
            )

    @property
    def spec(self) -> RunSpec:
        """The spec as it was signed."""
        signed = read_signed_spec(self.directory)
        assert signed
        return signed.spec

    def invite_for(self, name: str) -> str:
        """Returns an invite of its own for each name."""
        signed = read_signed_spec(self.directory)
        assert signed
        owner = Identity.load_or_create(self.directory.with_name("run.key"))
        like = read_invite(self.invite)
        files = OwnerFiles(self.directory, signed)
        return files.default_invite(owner, like.bootstraps, like.expires_at, name)


class RelayProcess(Daemon):
    """One `p2pdiloco relay`. It is never forked, since the forkserver has imported torch."""

    def __init__(self, directory: Path, machine: Machine = LOOPBACK, *options: str) -> None:
        directory.with_suffix(".log").unlink(missing_ok=True)
        where = ["--dir", str(directory), "--listen", _listen_host(machine), "--port", "0"]
        super().__init__(directory, ["relay", *where, *options], machine, EXECUTED)

    @property
    def ticket(self) -> str:
        return self.line_starting(relay_ticket.PREFIX)


class NodeProcess(PagedDaemon):
    """One `p2pdiloco join`; without `invite` it goes on with the run of its directory.

    Its page is on `port`, or on a free one that it names in its log.
    """

    def __init__(
        self,
        directory: Path,
        invite: str | None = None,
        port: int = 0,
        machine: Machine = LOOPBACK,
        options: Sequence[str] = (),
        launcher: Launcher = FORKED,
    ) -> None:
        log = directory.with_suffix(".log")
        self._log_start = log.stat().st_size if log.exists() else 0
        listen = f"{_listen_host(machine)}:0"
        where = ["--dir", str(directory), "--port", str(port), "--listen", listen]
        where += ["--no-upnp"] if machine is LOOPBACK else []
        arguments = ["join", *([invite] if invite else []), *where, "--threads", "1", *options]
        super().__init__(directory, arguments, machine, launcher)

    def post(self, name: str, body: bytes = b"") -> None:
        """Asks for an action that its page offers."""
        url, headers = f"{self.page}/api/{name}", request_headers(self.token)
        self.ask(urllib.request.Request(url, body, headers, method="POST"))

    def settle(self) -> None:
        self.post("settle")

    def versions(self) -> list[int]:
        """Returns each fragment's version, -1 if it is not held; none without a status."""
        status = self.status()
        return [f["version"] for f in status["fragments"]] if status else []

    def trains(self) -> bool:
        status = self.status()
        return bool(status and status["state"] == "training" and status["learner"]["step_s"])

    def sees(self, count: int) -> bool:
        """Returns whether it trains among so many nodes that can contribute, itself included."""
        status = self.status()
        members = status["members"] if status else []
        return self.trains() and sum(m["ready"] and m["alive"] for m in members) == count

    def forkserver(self) -> psutil.Process | None:
        return self._child("forkserver")

    def network_process(self) -> psutil.Process | None:
        return self._child("p2pd")

    def tunnel_process(self) -> psutil.Process | None:
        return self._child("p2pdiloco_bootstrap.tunnel.process")

    def sockets(self) -> list[Path]:
        return [path for path in self.directory.iterdir() if path.is_socket()]
