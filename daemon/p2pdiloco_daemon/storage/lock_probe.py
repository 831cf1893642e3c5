"""Reads from a node's directory whether the node runs, and whether it has delivered.

It also names the directory's files. Commands import this module often, so it needs only the
standard library.
"""

import fcntl
import os
from contextlib import suppress
from pathlib import Path

JOIN_FILE = "join.json"
CERTIFICATE_FILE = "certificate.bin"
NODE_FILE = "node.json"
SPEC_FILE = "run.spec"
LEARNER_OPTIONS_FILE = "first-peer/learner-options.json"
"""The options of the owner's learner, which are there once `train` has trained."""
OPTIONS_FILE = "join-options.json"
UNDELIVERED_FILE = "fragments/undelivered"
"""A file that exists until the bootstrap peer is seen to have the final model."""
CONTROL_FILE = "node-control.json"
RESULT_FILE = "fragments/result.json"
REMOVING_FILE = ".p2pdiloco-removing"
"""The name of the spec while its run is being removed; see `removal.py`."""
REMOVED_FILE = ".p2pdiloco-removed"
"""Its name after that."""


def is_in_use(directory: Path) -> bool:
    """Returns whether a process holds the lock of `storage.files.lock_directory`."""
    with suppress(OSError), (directory / "lock").open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def is_undelivered(directory: Path) -> bool:
    return os.path.exists(directory / UNDELIVERED_FILE)
