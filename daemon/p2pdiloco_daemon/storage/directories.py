"""The default directories and port, and the notes by which commands find this machine's runs.

The notes say which node was joined last, and where bootstrap peers were started. A directory with a
run's state belongs to one account, which `make_private` sees to.
"""

import json
import logging
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from platformdirs import user_data_path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.layout import (
    JOIN_FILE,
    LOCK_FILE,
    OPTIONS_FILE,
    REMOVED_FILE,
    REMOVING_FILE,
    SPEC_FILE,
    is_in_use,
)

STATUS_PORT = 8700
"""The default port of the status page, which is always on loopback."""

_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_LAST_NODE_FILE = "last-node.json"
_LAST_BOOTSTRAP_PEER_FILE = "last-first-peer"
_BOOTSTRAP_PEERS_FILE = "first-peers"
"""The file that lists the directories of earlier bootstrap peers, each ended by a zero byte."""

logger = logging.getLogger(__name__)


def make_private(directory: Path) -> None:
    """Creates the directory if it is missing, and closes it to other accounts. Raises OSError."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    keep_private(directory)


def keep_private(directory: Path) -> None:
    """Closes the directory to other accounts, and its parents within the data directory too.

    A mode that cannot be changed, as on exFAT, stays. So does that of a folder like /tmp, whose
    sticky bit says that other accounts depend on it.
    """
    folders = [directory]
    with suppress(UserError):  # The user has no home directory.
        data = os.path.realpath(data_directory())
        parents = Path(os.path.realpath(directory)).parents
        folders += [each for each in parents if each.is_relative_to(data)]
    for folder in folders:
        with suppress(OSError):
            mode = folder.stat().st_mode
            if is_open_to_others(folder) and not mode & stat.S_ISVTX:
                folder.chmod(stat.S_IMODE(mode) & ~_OTHERS)


def is_open_to_others(directory: Path) -> bool:
    return bool(directory.stat().st_mode & _OTHERS)


def data_directory() -> Path:
    """Returns the folder in the platform's usual place, or else the one in XDG_DATA_HOME.

    An existing folder in the usual place wins, so that setting the variable hides no keys or runs.
    """
    base = "~/Library/Application Support" if sys.platform == "darwin" else "~/.local/share"
    usual = os.path.expanduser(f"{base}/p2pdiloco")
    if os.path.lexists(usual):
        return Path(usual)
    with suppress(RuntimeError):
        # A relative XDG_DATA_HOME is invalid, but older versions of platformdirs take it.
        for path in (user_data_path("p2pdiloco").expanduser(), Path(usual)):
            if path.is_absolute():
                return path
    raise UserError("this user has no home directory; set HOME or XDG_DATA_HOME to a full path")


def node_directory(membership_id: str) -> Path:
    """Returns a node's default directory, which serves all runs of its membership."""
    return data_directory() / "nodes" / membership_id[:16]


def node_directories(membership_id: str) -> Iterator[Path]:
    """Yields the directories for a run's first node, its second, and so on without end."""
    first = node_directory(membership_id)
    yield first
    yield from (first.with_name(f"{first.name}-{number}") for number in count(2))


def used_node_directories(membership_id: str) -> list[Path]:
    """Returns those of the run's `node_directories` that exist."""
    first = node_directory(membership_id)
    with suppress(OSError):
        return sorted([*first.parent.glob(first.name), *first.parent.glob(f"{first.name}-[0-9]*")])
    return []


def bootstrap_directory(name: str) -> Path:
    return data_directory() / "bootstrap" / name


def people_directory() -> Path:
    return data_directory() / "people"


def relay_directory() -> Path:
    return data_directory() / "relay"


def remember_last_node(directory: Path) -> None:
    """Makes `directory` the result of `last_node`."""
    note = data_directory() / _LAST_NODE_FILE
    try:
        make_private(note.parent)
        note.write_text(json.dumps({"directory": str(directory.resolve())}), encoding="utf-8")
    except OSError as error:
        raise UserError(
            f"{note}: cannot be written: {error.strerror}; make it writable, set XDG_DATA_HOME to "
            "another folder, or name a directory with --dir"
        ) from error


def forget_last_node(directory: Path) -> None:
    """Removes the note of `remember_last_node` if it names this directory. Raises OSError."""
    with suppress(UserError):
        if last_node() == directory.resolve():
            (data_directory() / _LAST_NODE_FILE).unlink()


def last_node() -> Path:
    """Returns the node that was joined last without --dir. Raises UserError if there is none."""
    note = data_directory() / _LAST_NODE_FILE
    try:
        directory = Path(json.loads(note.read_text(encoding="utf-8"))["directory"])
    except FileNotFoundError:
        raise UserError(
            "no run was joined on this machine yet; start with `p2pdiloco join INVITE`, "
            "or name a node's directory with an option (see --help)"
        ) from None
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise UserError(
            f"{note}: not readable: {error}; remove it and join with an invite"
        ) from error
    if not directory.is_dir():
        raise UserError(f"the node's directory {directory} is gone; join again with an invite")
    return directory


def remember_bootstrap_peer(directory: Path) -> None:
    """Notes a bootstrap peer's directory, so that commands find it. Earlier ones stay known."""
    try:
        make_private(data_directory())
        before = last_bootstrap_peer()
        if before and before not in _earlier_bootstrap_peers():
            with (data_directory() / _BOOTSTRAP_PEERS_FILE).open("ab") as file:
                file.write(bytes(before) + b"\0")
        (data_directory() / _LAST_BOOTSTRAP_PEER_FILE).write_bytes(bytes(directory.resolve()))
    except (OSError, UserError) as error:
        logger.warning("`export` will need --from, and the owner's commands --dir: %s", error)


def last_bootstrap_peer() -> Path | None:
    """Returns the directory of the bootstrap peer that was started last, if it still exists."""
    try:
        directory = Path(os.fsdecode((data_directory() / _LAST_BOOTSTRAP_PEER_FILE).read_bytes()))
    except OSError:
        return None
    return directory if directory.is_absolute() and os.path.isdir(directory) else None


def known_directories() -> dict[Path, float]:
    """Returns the directories of nodes and bootstrap peers, each with the time of its last start.

    A node that was started with --dir is not among them.
    """
    data = data_directory()
    keep_private(data)
    noted = {}
    with suppress(UserError):
        node = last_node()
        if os.path.exists(node / JOIN_FILE):
            noted[node] = _modified_at(data / _LAST_NODE_FILE)
    last_started = last_bootstrap_peer()
    if last_started and _holds_run(last_started):
        noted[last_started] = _modified_at(data / _LAST_BOOTSTRAP_PEER_FILE)
    nodes = [path for path in data.glob("nodes/*") if os.path.exists(path / JOIN_FILE)]
    bootstrap_peers = (*data.glob("bootstrap/*"), *_earlier_bootstrap_peers())
    others = [*nodes, *filter(_holds_run, bootstrap_peers)]
    return {
        path: max(noted.get(path, 0.0), _started_at(path))
        for path in (*noted, *(path.resolve() for path in others))
    }


def _holds_run(directory: Path) -> bool:
    """Returns whether the owner's directory has or had a signed run, or is checking one."""
    specs = (directory / name for name in (SPEC_FILE, REMOVING_FILE, REMOVED_FILE))
    return any(map(os.path.exists, specs)) or is_in_use(directory)


def _earlier_bootstrap_peers() -> list[Path]:
    with suppress(OSError):
        names = (data_directory() / _BOOTSTRAP_PEERS_FILE).read_bytes().split(b"\0")[:-1]
        return [Path(os.fsdecode(name)) for name in names]
    return []


def _started_at(directory: Path) -> float:
    """Returns the time of the last start, when the options file was written.

    A peer whose disk was full, or whose start failed, has left only its lock to go by.
    """
    return _modified_at(directory / OPTIONS_FILE) or _modified_at(directory / LOCK_FILE)


def _modified_at(path: Path) -> float:
    with suppress(OSError):
        return path.stat().st_mtime
    return 0.0
