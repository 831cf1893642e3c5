"""Finds the directories that release 0.1.0 has made by taking `--dir=~/x` literally."""

import os


def names_folder_called_tilde(text: str) -> bool:
    """Returns whether the path exists as it is written, within the working directory."""
    return text.startswith("~") and os.path.lexists(text)
