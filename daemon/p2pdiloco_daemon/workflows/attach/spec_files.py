"""The public readers of run specs, which take every file that the commands take."""

from pathlib import Path

from p2pdiloco.spec import RunSpec, toml
from p2pdiloco_daemon.upgrade.run_file import current_keys


def read_spec_file(path: Path) -> RunSpec:
    """Reads a draft from a TOML file.

    Raises a UserError that names the file, the key, what was expected and what was found.
    """
    return toml.read_spec_file(path, current_keys)


def parse_spec(text: str, source: str) -> RunSpec:
    """Parses a draft from TOML text. `source` is the name of that text in error messages."""
    return toml.parse_spec(text, source, current_keys)
