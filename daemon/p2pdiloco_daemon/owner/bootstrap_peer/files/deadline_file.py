"""Stores the deadline of `train --until`, and signs the amendments that are made for it.

An amendment has no field for its cause. The file therefore lists these amendments, which keeps them
apart from the ends that the owner sets with `amend`.
"""

from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel

from p2pdiloco.planning.duration import Work
from p2pdiloco.protocol.deadline import owners_end, planned_end
from p2pdiloco.protocol.signed.orders import Order
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import DEADLINE_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.storage.files import read_json, write_json


class Deadline(BaseModel, frozen=True):
    """The time by which the model is to be exported. Times are Unix timestamps."""

    text: str
    """The value of `--until`."""
    set_at: float
    due_at: float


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


def move_end(files: OwnerFiles, owner: Identity, tokens: int | None) -> Order | None:
    """Amends the run to end after `tokens`, or at its planned end if that is None or earlier.

    Returns the order, or None if the run has that end already or was ended by `finish`. This
    blocks, and raises StoreError or UserError.
    """
    with files.locked():
        log = files.orders()
        stored = read_deadline_file(files.directory)
        planned = planned_end(log.orders, stored.moves, log.roster, files.signed.spec.end_tokens)
        is_earlier = tokens is not None and (planned is None or tokens < planned)
        end = tokens if is_earlier else owners_end(log.orders, stored.moves)
        amendment = replace(log.amendment, end_tokens=end)
        if amendment == log.amendment or log.has_finish:
            return None
        # The file is written first, so that no crash makes this end pass for the owner's.
        moves = {**stored.moves, log.next_number: end}
        write_json(files.directory / DEADLINE_FILE, stored.model_copy(update={"moves": moves}))
        return files.issue(log, owner, amendment)
