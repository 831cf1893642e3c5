"""The default directories, and which node and first peer were started last."""

import json
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path

from platformdirs import user_data_path

from p2pdiloco.errors import UserError

_LAST_NODE_FILE = "last-node.json"
_LAST_FIRST_PEER_FILE = "last-first-peer"

logger = logging.getLogger(__name__)


def directory_path(text: str) -> Path:
    """Parses a directory option and expands its tilde.

    A shell does not expand that of `--dir=~/x`, or one in quotes.

    Version 0.1.0 took it for a folder's name, and what it has made there is still found.
    """
    return Path(text if os.path.lexists(text) else os.path.expanduser(text))


def data_directory() -> Path:
    """Returns the platform's data directory, unless that of version 0.1.0 exists.

    That version ignored XDG_DATA_HOME, and its keys and checkpoints must still be found.
    """
    base = "~/Library/Application Support" if sys.platform == "darwin" else "~/.local/share"
    if os.path.lexists(released := os.path.expanduser(f"{base}/p2pdiloco")):
        return Path(released)
    with suppress(RuntimeError):
        # A relative XDG_DATA_HOME is invalid, but older versions of platformdirs take it.
        for path in (user_data_path("p2pdiloco").expanduser(), Path(released)):
            if path.is_absolute():
                return path
    raise UserError("this user has no home directory; set HOME or XDG_DATA_HOME to a full path")


def node_directory(run_id: str) -> Path:
    """Names a node's directory after the run id, because run names are not unique."""
    return data_directory() / "nodes" / run_id[:16]


def bootstrap_directory(name: str) -> Path:
    return data_directory() / "bootstrap" / name


def relay_directory() -> Path:
    return data_directory() / "relay"


def remember_last_node(directory: Path) -> None:
    """Makes `directory` the result of `last_node`."""
    note = data_directory() / _LAST_NODE_FILE
    try:
        note.parent.mkdir(parents=True, exist_ok=True)
        note.write_text(json.dumps({"directory": str(directory.resolve())}), encoding="utf-8")
    except OSError as error:
        raise UserError(
            f"{note}: cannot be written: {error.strerror}; free or mend it, set XDG_DATA_HOME to "
            "another folder, or name a directory with --dir"
        ) from error


def last_node() -> Path:
    """Returns the node that every command means by default. Raises UserError if there is none."""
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


def remember_first_peer(directory: Path) -> None:
    try:
        data_directory().mkdir(parents=True, exist_ok=True)
        (data_directory() / _LAST_FIRST_PEER_FILE).write_bytes(bytes(directory.resolve()))
    except (OSError, UserError) as error:
        logger.warning("`export` will need --from, and the owner's commands --dir: %s", error)


def last_first_peer() -> Path | None:
    try:
        directory = Path(os.fsdecode((data_directory() / _LAST_FIRST_PEER_FILE).read_bytes()))
    except OSError:
        return None
    return directory if directory.is_absolute() and directory.is_dir() else None
