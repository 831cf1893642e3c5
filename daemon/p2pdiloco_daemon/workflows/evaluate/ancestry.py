"""Finds the runs on this machine that a model has come from."""

import os
from pathlib import Path

from p2pdiloco_daemon.storage.exports import exports_of, known_exports
from p2pdiloco_daemon.storage.local_runs import local_runs, run_of
from p2pdiloco_daemon.workflows.export.freshness import signed_spec_of


def run_exported_to(folder: Path) -> Path | None:
    """Returns the directory of the peer whose model this folder has, unless its run is removed."""
    known = known_exports()
    runs = (run for run in local_runs() if not (run.is_removed or run.is_partly_removed))
    exports = (each for run in runs for each in exports_of(run, known))
    return next((each.peer for each in exports if each.folder == folder.resolve()), None)


def with_ancestors(directory: Path | None) -> list[Path]:
    """Returns a peer's directory, that of the run whose export its run began with, and so on."""
    found: list[Path] = []
    while directory and directory not in found:
        found.append(directory)
        directory = _parent_of(directory)
    return found


def _parent_of(directory: Path) -> Path | None:
    run = run_of(directory)
    signed = signed_spec_of(run.peers[0])
    if not (signed and run.spec_file):  # Only the owner knows where the spec's paths begin.
        return None
    spec = signed.spec
    start = (spec.adapter and spec.adapter.start) or spec.model.checkpoint
    return run_exported_to(run.spec_file.parent / os.path.expanduser(start)) if start else None
