"""Chooses the paths of the sockets between a host and its p2pd, and removes stale ones."""

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path

from p2pdiloco.errors import UserError

_SOCKET_PREFIX_BYTES_MAX = 75
"""macOS allows 103 bytes in the path of a unix socket, Linux 107; hivemind's name takes 26."""


@contextmanager
def socket_prefix(identity_path: Path) -> Iterator[str]:
    """Yields the path prefix of our control sockets, and removes them before and after.

    They are beside the identity file, so the next start finds those that a `kill -9` left. If that
    path is too long for a socket, a short directory derived from it is used.
    """
    directory = socket_directory(identity_path)
    with ExitStack() as stack:
        if directory != identity_path.parent.resolve():
            stack.enter_context(_private_directory(directory))
        prefix = f"{identity_path.stem}-"
        _remove_sockets(directory, prefix)
        stack.callback(_remove_sockets, directory, prefix)
        yield f"{directory}/{prefix}"


def socket_directory(identity_path: Path) -> Path:
    """The identity's directory, or else one in /tmp (macOS's own has a long name)."""
    directory = identity_path.parent.resolve()
    if len(bytes(directory / identity_path.stem)) <= _SOCKET_PREFIX_BYTES_MAX:
        return directory
    name = blake2b(bytes(directory), digest_size=6).hexdigest()
    return Path(f"/tmp/p2pdiloco-{os.getuid()}-{name}")


@contextmanager
def _private_directory(directory: Path) -> Iterator[None]:
    directory.mkdir(mode=0o700, exist_ok=True)
    found = directory.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise UserError(f"{directory} is not this user's alone; have its owner remove it")
    try:
        yield
    finally:
        with suppress(OSError):  # another host of the same directory is still there
            directory.rmdir()


def _remove_sockets(directory: Path, prefix: str) -> None:
    for path in directory.glob(f"{prefix}*.sock"):
        if path.name.removeprefix(prefix).startswith(("p2p", "probe")) and path.is_socket():
            path.unlink(missing_ok=True)


def remove_leftovers(identity_path: Path) -> None:
    """Removes the sockets of a host that was killed and will not restart."""
    with socket_prefix(identity_path):
        pass
