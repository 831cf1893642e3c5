"""Brings the run files and the manifest of an earlier release's run into today's form."""

from copy import deepcopy
from pathlib import Path
from typing import Any


def upgrade_run_files(
    values: dict[str, Any], old_files: Path, new_files: Path, *, for_training: bool
) -> dict[str, Any]:
    """Returns the values of an old signed spec with a manifest of today's form.

    `old_files` is the old directory's folder of run files, which may be missing and is never
    changed. The files that are new or differ are written to the empty folder `new_files`. Without
    `for_training`, only what an export needs is made.
    """
    return deepcopy(values)
