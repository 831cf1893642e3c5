"""Names runs after their files, except where that would disclose the name of private data."""

import json
import re
from pathlib import Path

OWN_DATA_NAME = "own-data"
"""The name of a run whose file is named after private data. Members and the model card get it."""
OWNER_FILE = "first-peer/owner.json"
"""The file in which a bootstrap peer notes the owner's key, which is named like the spec file."""


def name_from(path: Path) -> str:
    """Derives a run's name from its file name, using only lower-case letters, digits and dashes."""
    name = re.sub(r"[^a-z0-9]+", "-", path.stem.lower()).strip("-")
    return name[:63] or "run"


def name_of_spec_file(bootstrap_peer: Path) -> str:
    """Returns the name that follows from the spec file of the run in this directory."""
    owner = json.loads((bootstrap_peer / OWNER_FILE).read_bytes())
    return name_from(Path(owner["key_path"]))
