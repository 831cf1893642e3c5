"""Stores a run's result in a peer's directory. All calls block.

DIR/fragments/result.json        the signed result
DIR/fragments/result-N.weights   on a member, fragment N's chosen values, unless they are the final

The weights are written first, so a result that is there is whole. The owner has the chosen weights
anyway, as its best model or its average.
"""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from p2pdiloco.errors import PeerError, StoreError
from p2pdiloco.optim.fragment_state import payload_digest
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.storage.files import (
    disk_access,
    read_json,
    warn_skipped,
    write_json,
    write_whole,
)
from p2pdiloco_daemon.storage.lock_probe import RESULT_FILE as RESULT_FILE
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.replay import saved_heads
from p2pdiloco_daemon.training.result.signed import Result, SignedResult


def saved_result(directory: Path, run: SignedSpec) -> Result | None:
    """Returns the result of the model that the peer has saved, or None if it has none."""
    signed = read_result(directory, run)
    result = signed.verified(run.owner, run.run_id) if signed else None
    digests = (head.digest for head in saved_heads(directory))
    return result if result and result.is_of(digests) else None


def has_result(directory: Path) -> bool:
    """Returns whether the member in this directory has the result of its saved model."""
    run = open_directory(directory, None).spec()
    return bool(run and saved_result(directory, run))


def read_result(directory: Path, run: SignedSpec) -> SignedResult | None:
    """Returns the stored result of any end of the run, or None if it is missing or damaged."""
    signed = read_json(directory / RESULT_FILE, SignedResult)
    try:
        if signed:
            signed.verified(run.owner, run.run_id)
    except PeerError:
        warn_skipped(directory / RESULT_FILE, "is damaged")
        return None
    return signed


def write_result(directory: Path, signed: SignedResult) -> None:
    """Raises StoreError if the disk fails."""
    write_json(directory / RESULT_FILE, signed)


def remove_result(directory: Path) -> None:
    """Makes the result count as missing. Raises StoreError."""
    with disk_access(directory):
        (directory / RESULT_FILE).unlink(missing_ok=True)


def write_weights(directory: Path, fragment: int, values: Buffer) -> None:
    """Raises StoreError if the disk fails."""
    write_whole(_weights_path(directory, fragment), b"", [values])


def read_weights(directory: Path, digests: Sequence[str]) -> list[Vector]:
    """Returns the chosen values of each fragment. Raises StoreError if they are damaged."""
    weights = [mapped_weights(directory, *each) for each in enumerate(digests)]
    whole = [each for each in weights if each is not None]
    if len(whole) < len(weights):
        raise StoreError(
            f"the weights of the run's result in {directory} are damaged; `p2pdiloco join` fetches "
            "them again while the owner is online, and `export --newest` writes the final model"
        )
    return whole


def mapped_weights(directory: Path, fragment: int, digest: str) -> Vector | None:
    """Returns a fragment's chosen values, or None unless they are there with this digest."""
    try:
        values = np.memmap(_weights_path(directory, fragment), np.float32, mode="c")
    except OSError, ValueError:
        return None
    return np.asarray(values) if payload_digest(values.data.cast("B")) == digest else None


def _weights_path(directory: Path, fragment: int) -> Path:
    return directory / "fragments" / f"result-{fragment}.weights"
