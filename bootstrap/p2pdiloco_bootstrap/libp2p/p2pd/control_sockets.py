"""Chooses the paths of the sockets between a host and its p2pd, and cleans them up."""

import os
import secrets
import socket
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path

from p2pdiloco.errors import UserError

_SOCKET_PREFIX_BYTES_MAX = 75
"""The longest prefix of a socket's path.

macOS allows 103 bytes in the whole path and Linux 107, of which hivemind's file name takes 26.
"""

SHARED_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm")
"""The fallback folders for sockets.

They are tried before those in environment variables, on which a node and its script may disagree.
"""
_FOLDER_VARIABLES = ("XDG_RUNTIME_DIR", "TMPDIR")


@contextmanager
def socket_prefix(identity_path: Path) -> Iterator[str]:
    """Yields the path prefix of our control sockets, and removes them before and after.

    They are beside the identity file, so the next start finds those that a `kill -9` left. If no
    socket can be made there, a short directory derived from that path is used.
    """
    remove_leftovers(identity_path)
    directory = socket_directory(identity_path)
    with ExitStack() as stack:
        if directory != identity_path.parent.resolve():
            stack.enter_context(_private_directory(directory))
        stack.callback(_remove_sockets, directory, identity_path.stem)
        yield f"{directory}/{identity_path.stem}-"


def socket_directory(identity_path: Path) -> Path:
    """Returns the directory that has the identity's sockets, or else the first that can hold them.

    Raises UserError if there is no such directory.
    """
    own = identity_path.parent.resolve()
    places = _places(identity_path)
    existing = sockets_of(identity_path)
    if existing:
        return existing[0].parent
    for place in places:
        if holds_sockets(place if place == own else place.parent):
            return place
    raise UserError(
        f"no unix socket can be made in {own} or in {', '.join(SHARED_FOLDERS)}; set TMPDIR to a "
        "writable folder with a short path on the system's own disk"
    )


def sockets_of(identity_path: Path) -> list[Path]:
    """Returns the identity's existing sockets, ignoring places that another user could have
    made."""
    own = identity_path.parent.resolve()
    places = (place for place in _places(identity_path) if place == own or _is_private(place))
    return [path for place in places for path in _sockets_in(place, identity_path.stem)]


def holds_sockets(folder: Path) -> bool:
    """Whether a private socket can be made in the folder.

    exFAT, Windows drives in WSL and many network shares do not allow that.
    """
    path = folder / f"probe-{secrets.token_hex(6)}.sock"
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.bind(str(path))
        path.chmod(0o600)
        return path.is_socket()
    except OSError:
        return False
    finally:
        with suppress(OSError):  # on exFAT a failed bind leaves a plain file
            path.unlink()


def remove_leftovers(identity_path: Path) -> None:
    """Removes the sockets of a host that was killed."""
    own = identity_path.parent.resolve()
    for place in _places(identity_path):
        if place == own:
            _remove_sockets(place, identity_path.stem)
        elif _is_private(place):
            _remove_sockets(place, identity_path.stem)
            with suppress(OSError):  # another host of the same directory is still there
                place.rmdir()


def _places(identity_path: Path) -> list[Path]:
    """Returns the candidate directories whose paths are short enough, best first."""
    own = identity_path.parent.resolve()
    name = f"p2pdiloco-{os.getuid()}-{blake2b(bytes(own), digest_size=6).hexdigest()}"
    folders = (*SHARED_FOLDERS, *(os.environ.get(each, "") for each in _FOLDER_VARIABLES))
    places = (own, *(Path(folder, name) for folder in folders if os.path.isabs(folder)))
    return [p for p in places if len(bytes(p / identity_path.stem)) <= _SOCKET_PREFIX_BYTES_MAX]


@contextmanager
def _private_directory(directory: Path) -> Iterator[None]:
    directory.mkdir(mode=0o700, exist_ok=True)
    if not _is_private(directory):
        raise UserError(f"{directory} is not this user's alone; have its owner remove it")
    try:
        yield
    finally:
        with suppress(OSError):  # another host of the same directory is still there
            directory.rmdir()


def _is_private(directory: Path) -> bool:
    """Whether this is a real directory of ours to which no other user has access."""
    try:
        found = directory.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o077


def _sockets_in(directory: Path, stem: str) -> list[Path]:
    with suppress(OSError):
        ours = (f"{stem}-p2p", f"{stem}-probe")
        found = (path for path in directory.glob("*.sock") if path.name.startswith(ours))
        return [path for path in found if path.is_socket()]
    return []


def _remove_sockets(directory: Path, stem: str) -> None:
    for path in _sockets_in(directory, stem):
        path.unlink(missing_ok=True)
