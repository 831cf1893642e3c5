"""Stores the deadline of `train --until`, and signs the amendments that are made for it.

An amendment has no field for its cause. The file therefore lists these amendments, which keeps them
apart from the ends that the owner sets with `amend`.
"""

from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel

from p2pdiloco.limits.times import Deadline
from p2pdiloco.planning.duration import Work
from p2pdiloco.protocol.deadline import amendment_to_move
from p2pdiloco.protocol.signed.orders import Order
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import DEADLINE_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.storage.files import read_json, write_json


class TimeLimit(NamedTuple):
    """A deadline, with the check's forecast of the work that must be done by then."""

    deadline: Deadline
    work: Work
    is_met: bool = False
    """Whether an earlier start has ended the run and exported its model."""


class DeadlineFile(BaseModel, frozen=True):
    deadline: Deadline | None = None
    moves: dict[int, int | None] = {}
    """The end that each amendment for this or an earlier deadline has set, by its number."""


def read_deadline_file(directory: Path) -> DeadlineFile:
    return read_json(directory / DEADLINE_FILE, DeadlineFile) or DeadlineFile()


def is_deadline_damaged(directory: Path) -> bool:
    path = directory / DEADLINE_FILE
    return path.exists() and read_json(path, DeadlineFile) is None


def keep_deadline(directory: Path, deadline: Deadline | None) -> None:
    """Replaces the stored deadline. Raises StoreError."""
    moves = read_deadline_file(directory).moves
    write_json(directory / DEADLINE_FILE, DeadlineFile(deadline=deadline, moves=moves))


def keep_moves(directory: Path, moves: dict[int, int | None]) -> None:
    """Replaces the stored amendments. Raises StoreError."""
    deadline = read_deadline_file(directory).deadline
    write_json(directory / DEADLINE_FILE, DeadlineFile(deadline=deadline, moves=moves))


def move_end(files: OwnerFiles, owner: Identity, tokens: int | None) -> Order | None:
    """Issues and returns the order that moves the end to `tokens`, or None if none is needed.

    This blocks, and raises StoreError or UserError.
    """
    with files.locked():
        log = files.orders()
        moves = read_deadline_file(files.directory).moves
        amendment = amendment_to_move(log, moves, files.signed.spec.end_tokens, tokens)
        if amendment is None:
            return None
        # The file is written first. After a crash in between, an amendment that it did not list
        # would be taken for an end that the owner has chosen.
        keep_moves(files.directory, {**moves, log.next_number: amendment.end_tokens})
        return files.issue(log, owner, amendment)
