"""Finds or starts a script's node, and connects to it without blocking.

The node is a `p2pdiloco join --attach` process, which listens on a Unix socket. The script calls
`NodeLink.poll` until the node welcomes it, and then has an `Attachment`.

If no node runs in the directory, the link starts one, and restarts it when it ends. If somebody
else has started the node, the link only connects to it.
"""

import fcntl
import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import BinaryIO, get_args

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.backoff import backoff_s
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.limits.record import load_record
from p2pdiloco_daemon.storage.directories import (
    STATUS_PORT,
    make_private,
    node_directories,
    remember_last_node,
)
from p2pdiloco_daemon.system.processes.channel import READ_BYTES, MessageReader
from p2pdiloco_daemon.training.learner.handshake import (
    Greeting,
    Refused,
    Waiting,
    Welcome,
    socket_path,
)
from p2pdiloco_daemon.workflows.attach.daemons import OwnDaemon, user_of

LOCK_FILE = "attach.lock"
"""The script that uses a node's directory holds a lock on this file."""

RETRY_S = 0.2
RESTART_S = (1.0, 60.0)
"""The first and the longest wait before a node is restarted. The wait doubles in between."""
EXTERNAL_NODE_S = 15.0
"""A node that somebody else has started gets this long to open its socket, or to come back."""


@dataclass(frozen=True, slots=True)
class Attachment:
    """A connection to a node. Whoever receives it must close the socket and the file descriptor."""

    connection: socket.socket
    memory_fd: int
    page_url: str

    def close(self) -> None:
        self.connection.close()
        os.close(self.memory_fd)


class NodeLink:
    """A script's link to its node.

    Without a `directory`, the link takes the first of the run's default directories that no other
    script uses.

    The directory stays locked until `release`. `options` are further flags for `p2pdiloco join`.
    """

    def __init__(self, invite: str | None, directory: Path | None, options: Sequence[str]) -> None:
        self.reason = "starting the node"
        """Why there is no attachment yet."""
        if directory is None:
            assert invite
            self.directory, self._lock = _free_directory(read_invite(invite).membership_id)
            remember_last_node(self.directory)
        else:
            self.directory = directory
            self._lock = _locked_or_refused(directory)
        self._invite = invite
        self._arguments = ["--dir", str(self.directory), "--attach"]
        self._options = options
        self.daemon: OwnDaemon | None = None
        self._port = 0
        """The port that our node was given for its status page, or 0 for any free one."""
        self._connection: socket.socket | None = None
        self._reader: MessageReader[Greeting] = MessageReader(get_args(Greeting))
        self._try_at = self._start_at = 0.0
        """The earliest times for the next poll, and for the next start of the node."""
        self._num_failures = 0
        self._external_since: float | None = None

    def poll(self) -> Attachment | None:
        """Takes the next step towards an attachment, and returns the attachment once it exists.

        Raises UserError if the node has ended or refuses the script. A later call tries again.
        """
        now = time.monotonic()
        if now < self._try_at:
            return None
        self._try_at = now + RETRY_S
        if self._connection or self._connect():
            return self._read_greetings()
        self._keep_daemon(now)
        return None

    def note_loss(self) -> None:
        """Records that the attachment has broken. An external node gets `EXTERNAL_NODE_S` to come
        back."""
        self._start_at = time.monotonic() + (0.0 if self.daemon else EXTERNAL_NODE_S)

    def release(self) -> None:
        self._hang_up()
        self._lock.close()

    def _connect(self) -> bool:
        path = socket_path(self.directory)
        connection = socket.socket(socket.AF_UNIX)
        connection.setblocking(False)
        with suppress(OSError):
            # Another user's socket must not get the script's weights.
            if path.stat().st_uid == os.getuid():
                connection.connect(str(path))
                self._connection = connection
                self._reader = MessageReader(get_args(Greeting))
                self._external_since = None
                return True
        connection.close()
        return False

    def _read_greetings(self) -> Attachment | None:
        """Reads what the node has sent, and returns the attachment if that includes its welcome."""
        assert self._connection
        try:
            data, fds, _, _ = socket.recv_fds(self._connection, READ_BYTES, 1)
        except BlockingIOError:
            return None
        except OSError:
            data = b""
            fds = []
        for greeting in self._reader.feed(data):
            match greeting:
                case Waiting():
                    self.reason = greeting.reason
                case Refused():
                    self._hang_up()
                    raise UserError(f"{self.directory}: {greeting.reason}")
                case Welcome():
                    return self._attachment(greeting, fds[0])
        if not data:
            self._hang_up()
        return None

    def _attachment(self, welcome: Welcome, memory_fd: int) -> Attachment:
        assert self._connection
        ours = version("p2pdiloco")
        if welcome.version != ours:
            os.close(memory_fd)
            self._hang_up()
            raise UserError(
                f"the node in {self.directory} runs p2pdiloco {welcome.version}, this script "
                f"{ours}; restart that node"
            )
        attachment = Attachment(self._connection, memory_fd, welcome.page_url)
        self._connection = None
        self._num_failures = 0
        return attachment

    def _hang_up(self) -> None:
        if self._connection:
            self._connection.close()
            self._connection = None

    def _keep_daemon(self, now: float) -> None:
        """Starts the node if that is due, or schedules its restart if it has ended."""
        if self.daemon is None:
            if now >= self._start_at and not self._has_left() and not self._has_external_node(now):
                self._start()
        elif reason := self.daemon.why_ended():
            self.daemon = None
            self._num_failures += 1
            self._start_at = now + backoff_s(RESTART_S[0], self._num_failures, RESTART_S[1])
            # If another node was quicker to take the port, the restart simply gets a free one.
            has_lost_port = self._port != 0 and not _is_free(self._port)
            if not has_lost_port:
                raise UserError(f"the node has ended: {reason}")

    def _has_left(self) -> bool:
        """Returns whether the user has left the run since the script's node was first started.

        Starting a script joins the run, but restarting its node must not undo `p2pdiloco leave`.
        """
        # `_start_at` is 0 until a node has ended or an attachment has broken.
        if not self._start_at or load_record(self.directory).ended != "left":
            return False
        self.reason = "the node has left the run; `p2pdiloco join --attach` brings it back"
        return True

    def _has_external_node(self, now: float) -> bool:
        """Returns whether another node runs in the directory. Raises UserError after
        `EXTERNAL_NODE_S`."""
        user = user_of(self.directory)
        if user is None:
            return False
        self.reason = f"waiting for the node that runs in {self.directory}"
        self._external_since = self._external_since or now
        if now > self._external_since + EXTERNAL_NODE_S:
            raise UserError(f"{user} To attach a script, start that node with --attach.")
        return True

    def _start(self) -> None:
        self.reason = "starting the node"
        self._external_since = None
        self._port = STATUS_PORT if _is_free(STATUS_PORT) else 0
        port = ["--port", str(self._port)]
        self.daemon = OwnDaemon(["join", *self._arguments, *port, *self._options], self._invite)


def _is_free(port: int) -> bool:
    with suppress(OSError):
        return bool(probe_port("127.0.0.1", port))
    return False


def _free_directory(membership_id: str) -> tuple[Path, BinaryIO]:
    """Locks the run's first default directory that no other script has taken."""
    candidates = node_directories(membership_id)
    return next((path, lock) for path in candidates if (lock := _locked(path)))


def _locked_or_refused(directory: Path) -> BinaryIO:
    lock = _locked(directory)
    if lock is None:
        raise UserError(f"another script uses the node in {directory}; choose another directory")
    return lock


def _locked(directory: Path) -> BinaryIO | None:
    """Locks the directory for this script. Returns None if another script holds the lock."""
    try:
        make_private(directory)
        file = (directory / LOCK_FILE).open("ab", buffering=0)
    except OSError as error:
        raise UserError(
            f"{directory} cannot be the node's directory ({error.strerror}); choose another"
        ) from error
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    return file
