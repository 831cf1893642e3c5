"""Names the files of a peer's directory, and reads from them whether the peer runs.

Commands import this module often, so it needs only the standard library.
"""

import fcntl
import os
from contextlib import suppress
from pathlib import Path

LOCK_FILE = "lock"
"""The file that a running peer has locked, and that holds its process id."""
JOIN_FILE = "join.json"
CERTIFICATE_FILE = "certificate.bin"
NODE_FILE = "node.json"
SPEC_FILE = "run.spec"
LEARNER_OPTIONS_FILE = "first-peer/learner-options.json"
"""The options of the owner's learner, which are there once `train` has trained."""
OPTIONS_FILE = "join-options.json"
UNDELIVERED_FILE = "fragments/undelivered"
"""A file that exists until the bootstrap peer is seen to have the final model."""
INNER_CHECKPOINT_FILE = "inner.safetensors"
"""Adam's moments, the position in the data and the step count of the learner, but no weights."""
SEAL_FILE = "seal.json"
"""The owner's seal on the final model, if a member got it before its core was running."""
CONTROL_FILE = "node-control.json"
RESULT_FILE = "fragments/result.json"
REMOVING_FILE = ".p2pdiloco-removing"
"""The name of the spec while its run is being removed; see `removal.py`."""
REMOVED_FILE = ".p2pdiloco-removed"
"""Its name after that."""

STAGED_RUN_FOLDER = ".p2pdiloco-next"
"""The next run's files, once they are complete; see `succession.py`."""
STAGING_FOLDER = ".p2pdiloco-next.tmp"
"""Its name while they are being written."""
EARLIER_RUN_MARKER = ".p2pdiloco-before"
"""The empty file that tells an earlier run's folder from one that the user has given its name."""


def is_in_use(directory: Path) -> bool:
    """Returns whether a process holds the lock of `storage.files.lock_directory`."""
    with suppress(OSError), (directory / LOCK_FILE).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def is_undelivered(directory: Path) -> bool:
    return os.path.exists(directory / UNDELIVERED_FILE)
