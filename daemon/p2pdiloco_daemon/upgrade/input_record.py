"""Makes the record of a run's inputs, which releases up to 0.8.0 did not keep.

The time of signing is all that tells whether a file is still the one that the run was built from.
"""

from pathlib import Path

from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.input_record import (
    RECORD_FILE,
    InputFile,
    Stamp,
    begin_record,
    save_record,
    with_digests,
)
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.lock_probe import SPEC_FILE

_OTHER_CONTENT = InputFile(stamp=Stamp(num_bytes=0, mtime_ns=0, ctime_ns=0, inode=0))
"""The entry of a file whose content at the signing is lost. No file matches it."""


def record_inputs(draft: RunSpec, base: Path, directory: Path) -> None:
    """Records the inputs of the run in a bootstrap peer's directory, unless it has a record.

    A file that was modified after the signing is recorded as changed, so this must be called while
    the directory still has the spec that was signed first. `base` is the folder of the draft's
    file. Raises StoreError if the disk fails.
    """
    path = directory / RECORD_FILE
    if path.exists():
        return
    with disk_access(directory):
        signed_at_ns = (directory / SPEC_FILE).stat().st_mtime_ns
        path.parent.mkdir(exist_ok=True)
    resolved = with_defaults(draft)
    record = with_digests(begin_record(resolved, base), resolved, copies=(), pictures=(), base=base)
    modified = {
        name: _OTHER_CONTENT
        for name, file in record.files.items()
        if file.stamp and file.stamp.mtime_ns > signed_at_ns
    }
    save_record(record.model_copy(update={"files": record.files | modified}), directory)
