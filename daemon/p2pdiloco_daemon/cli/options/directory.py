"""The value of the options that name a peer's directory, such as `--dir` and `--from`."""

import argparse
import os
from contextlib import suppress
from pathlib import Path

from p2pdiloco_daemon.upgrade.tilde import names_folder_called_tilde


def directory_path(text: str) -> Path:
    """Parses a directory option, and expands the tilde that a shell leaves in `--dir=~/x`."""
    path = Path(text if names_folder_called_tilde(text) else os.path.expanduser(text))
    with suppress(OSError):  # The command reports any other problem.
        try:
            os.stat(os.path.join(path, "."))
        except PermissionError:
            raise argparse.ArgumentTypeError(
                f"this account may not open {path}; a run's directory belongs to the account "
                "that has started it"
            ) from None
    return path
