"""Frees what a finished node needs only for training, since `join --follow` leaves many behind."""

from pathlib import Path

from p2pdiloco_daemon.storage.files import disk_access, logging_store_errors
from p2pdiloco_daemon.storage.lock_probe import is_undelivered
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.training.run_result import saved_result


def drop_leftovers(directory: Path) -> None:
    """Deletes the optimizer's state and the log's past, once the node has the run's result.

    The caller must have locked the directory. This blocks.
    """
    signed = open_directory(directory, None).spec()
    if signed is None or is_undelivered(directory) or not saved_result(directory, signed):
        return
    num_fragments = signed.spec.sync.num_fragments
    with logging_store_errors():
        with disk_access(directory):
            (directory / "inner.safetensors").unlink(missing_ok=True)
        with Store(directory, num_fragments, is_locked=True, has_scratch_files=False) as store:
            for fragment in range(num_fragments):
                store.drop_past(fragment)
