"""Names runs after their files, except where that would disclose the name of private data."""

import json
import re
from contextlib import suppress
from pathlib import Path

from p2pdiloco_daemon.storage.lock_probe import OPTIONS_FILE

OWN_DATA_NAME = "own-data"
"""The name of a run whose file is named after private data. Members and the model card get it."""
OWNER_FILE = "first-peer/owner.json"
"""The file in which a bootstrap peer notes the owner's key, which is named like the spec file."""


def name_from(path: Path) -> str:
    """Derives a run's name from its file name, using only lower-case letters, digits and dashes."""
    name = re.sub(r"[^a-z0-9]+", "-", path.stem.lower()).strip("-")
    return name[:63] or "run"


def spec_file_of(bootstrap_peer: Path) -> Path:
    """Returns the spec file of the run in this directory, which lies beside the owner's key."""
    owner = json.loads((bootstrap_peer / OWNER_FILE).read_bytes())
    key = Path(owner["key_path"])
    with suppress(OSError, ValueError, LookupError, TypeError):
        started = Path(json.loads((bootstrap_peer / OPTIONS_FILE).read_bytes())[0])
        if started.with_suffix(".key") == key:
            return started
    return key.with_suffix(".toml")
