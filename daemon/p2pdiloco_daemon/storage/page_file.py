"""The file in which a peer notes the port of its status page, and the token that unlocks the page.

Every account of the machine can reach a loopback port, and can take it once the peer has stopped.
A client therefore gets both from `running_page`, which only the peer's own account can use.

All calls block. Quick commands import this module, so it imports little.
"""

import json
import logging
import os
import secrets
import socket
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.layout import LOCK_FILE, is_in_use

PAGE_FILE = "node-page.json"
TOKEN_BYTES = 16
"""128 bits cannot be guessed, and the line with the page's address stays short."""
CONNECT_S = 0.2
"""On loopback, a connection takes longer than this only if the listener's backlog is full."""
_VERSION = version("p2pdiloco")
"""It is read at the start, since another version may be installed while a peer runs."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Page:
    """The status page of a node or of a bootstrap peer."""

    port: int
    token: str = field(repr=False)

    @property
    def url(self) -> str:
        """The bare address, which shows the progress and may be logged."""
        return f"http://127.0.0.1:{self.port}/"

    @property
    def url_with_token(self) -> str:
        """The address that also shows the data and the controls. It is for the user's eyes only."""
        return f"{self.url}?token={self.token}"


def note_page(directory: Path, port: int, pid: int | None = None, token: str = "") -> Page:
    """Notes the page's port, and the process and version that serve it. A failure is only logged.

    Without a `token`, the directory keeps its own, or gets its first one. Port 0 says that the page
    is closed.
    """
    path = directory / PAGE_FILE
    earlier = _read_note(path)
    if not token and earlier:
        _pid, earlier_page = earlier
        token = earlier_page.token
    elif not token:
        token = secrets.token_hex(TOKEN_BYTES)
    note = json.dumps(
        {"pid": pid or os.getpid(), "port": port, "token": token, "version": _VERSION}
    )
    try:
        if earlier is None:
            path.unlink(missing_ok=True)  # Another account may own that file, or have it open.
        # The file is overwritten in place, which also works on a full disk.
        with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
            file.write(note)
            file.truncate()
    except OSError as error:
        logger.warning("commands cannot find the status page: %s: %s", path, error.strerror)
    return Page(port, token)


def running_page(directory: Path) -> Page | None:
    """Returns the page of this account's peer that runs in the directory, or None.

    Raises UserError if that peer runs another version, whose requests and answers may differ.
    """
    if runs_other_version(directory):
        raise UserError(
            f"the peer in {directory} runs another version than p2pdiloco {_VERSION}, so restart "
            "it with Ctrl-C and its command, or with `p2pdiloco service install`"
        )
    page = noted_page(directory)
    # The lock is tested last. The test holds a free lock for a moment, which could make a starting
    # `join` fail.
    return page if page and is_listening(page.port) and is_in_use(directory) else None


def runs_other_version(directory: Path) -> bool:
    """Returns whether a peer runs in the directory, and has not noted this version of p2pdiloco."""
    with suppress(OSError, ValueError, RecursionError):
        note = json.loads((directory / PAGE_FILE).read_bytes())
        match note:
            case {"pid": int(pid), "port": int(port)} if note.get("version") != _VERSION:
                is_last = pid == int((directory / LOCK_FILE).read_bytes())
                return (
                    is_last and 0 < port < 1 << 16 and is_listening(port) and is_in_use(directory)
                )
    return False


def noted_page(directory: Path) -> Page | None:
    """Returns the page of the process that locked the directory last, which may have ended."""
    with suppress(OSError, ValueError):
        match _read_note(directory / PAGE_FILE):
            case (pid, page) if page.port and pid == int((directory / LOCK_FILE).read_bytes()):
                return page
    return None


def is_listening(port: int) -> bool:
    """Returns whether any program listens on this loopback port."""
    try:
        socket.create_connection(("127.0.0.1", port), CONNECT_S).close()
    except OSError as error:
        return isinstance(error, TimeoutError)
    return True


def _read_note(path: Path) -> tuple[int, Page] | None:
    """Returns the noted process id and page, or None if they are damaged or another account's."""
    with suppress(OSError, ValueError, RecursionError):
        # On a file system without owners, such as exFAT, all files may be root's.
        if path.lstat().st_uid not in (os.geteuid(), 0):
            return None
        match json.loads(path.read_bytes()):
            case {"pid": int(pid), "port": int(port), "token": str(token)}:
                if 0 <= port < 1 << 16 and len(bytes.fromhex(token)) == TOKEN_BYTES:
                    return pid, Page(port, token)
    return None
