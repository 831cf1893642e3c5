"""Measures the held-out loss of a model in a child process."""

import asyncio
import math
import mmap
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryFile
from types import NoneType
from typing import IO, NamedTuple

import numpy as np

from p2pdiloco.errors import UserError
from p2pdiloco.models.fit import USABLE_SHARE
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import pieces
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.first_peer.best_model import split_anchors
from p2pdiloco_daemon.limits.estimates import scorer_bytes
from p2pdiloco_daemon.preflight.signing import read_signed_spec
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.memory import free_host_bytes
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.processes.priority import work_in_background
from p2pdiloco_daemon.system.processes.shared_memory import open_memory_file

TIMEOUTS = Timeouts(total_s=3600.0)
"""Enough for billions of parameters on one busy core."""
DRY_TIMEOUTS = Timeouts(total_s=300.0)


class NotFiniteError(UserError):
    """The model has diverged."""


class Measured(NamedTuple):
    loss: float
    """In nats per token."""
    accuracy: float | None = None


class ScoreRequest(NamedTuple):
    """The anchors come on the child's stdin."""

    directory: Path
    is_urgent: bool
    is_dry: bool = False
    """Whether the child only looks for room, and answers with a loss of 0."""


SCORE = ChildFunction("p2pdiloco_daemon.first_peer.scoring", ScoreRequest, NoneType, Measured)


def why_unscored(spec: RunSpec) -> str | None:
    """Returns why no first peer can score this run's model, if that is so."""
    if spec.traits.why_unscored:
        return spec.traits.why_unscored
    if spec.data.source == "own":
        return "the members keep their data to themselves; their pages show their held-out loss"
    return None


async def why_no_room(spec: RunSpec, directory: Path) -> str | None:
    """Returns why this machine cannot score, if that is so. Only a child may ask a GPU."""
    if scorer_bytes(spec) <= USABLE_SHARE * await asyncio.to_thread(free_host_bytes):
        return None
    try:
        await call_in_child(
            SCORE, ScoreRequest(directory, is_urgent=True, is_dry=True), DRY_TIMEOUTS
        )
    except (UserError, ChildFailed) as error:
        return f"it does not score, since {error}; the members' pages show the held-out loss"
    return None


async def held_out_score(
    spec: RunSpec, directory: Path, anchors: Sequence[Vector], is_final: bool
) -> Measured:
    """Scores the anchors, at low priority unless they are final. Raises UserError or OSError."""
    measured = await _measure(spec, directory, anchors, is_urgent=is_final)
    if not math.isfinite(measured.loss):
        raise NotFiniteError(f"its loss is {measured.loss}")
    return measured


async def held_out_loss(spec: RunSpec, directory: Path, anchors: Sequence[Vector]) -> float:
    """Like `held_out_score`, for a check of lone work: at once, and the loss may be NaN."""
    return (await _measure(spec, directory, anchors, is_urgent=True)).loss


async def _measure(
    spec: RunSpec, directory: Path, anchors: Sequence[Vector], is_urgent: bool
) -> Measured:
    weights = await asyncio.to_thread(_unnamed_file, spec, directory, anchors)
    try:
        request = ScoreRequest(directory, is_urgent)
        return await call_in_child(SCORE, request, TIMEOUTS, stdin=weights)
    except ChildFailed as error:
        raise UserError(str(error)) from error
    finally:
        await asyncio.to_thread(weights.close)


def _unnamed_file(spec: RunSpec, directory: Path, anchors: Sequence[Vector]) -> IO[bytes]:
    """Returns a file in memory, or on disk where memory is short."""
    num_bytes = sum(anchor.nbytes for anchor in anchors)
    if free_host_bytes() >= scorer_bytes(spec) + num_bytes:
        fd = open_memory_file(num_bytes)
        with mmap.mmap(fd, num_bytes) as memory:
            for piece in (piece for anchor in anchors for piece in pieces(anchor)):
                memory.write(piece.data)
        return open(fd, "rb", buffering=0)
    file = TemporaryFile(dir=directory)  # noqa: SIM115  # the caller closes it
    try:
        file.writelines(piece.data for anchor in anchors for piece in pieces(anchor))
        file.flush()
    except OSError:
        file.close()
        raise
    return file


def _score_here(request: ScoreRequest) -> Measured:
    if not request.is_urgent:
        work_in_background()
    # imported late: this takes seconds, which should be spent at low priority too
    from p2pdiloco.models.run_model import set_weights
    from p2pdiloco.tasks import open_task
    from p2pdiloco_daemon.preflight.room import NoRoom, load_to_score, room_to_score

    quiet_libraries()
    signed = read_signed_spec(request.directory)
    assert signed, "the first peer is running"
    try:
        room = room_to_score(signed.spec)
    except NoRoom as error:
        raise UserError(f"the model {error}") from error
    if request.is_dry:
        return Measured(0.0)
    task = open_task(signed.spec, RunFiles.in_directory(request.directory))
    sizes = [fragment.size for fragment in fragments_of(signed.spec)]
    weights = mmap.mmap(sys.stdin.fileno(), 4 * sum(sizes), access=mmap.ACCESS_READ)
    model, values = load_to_score(task, room), np.frombuffer(weights, np.float32)
    set_weights(model, task.spec, split_anchors(values, sizes))
    if (score := task.score(model)) is None:
        raise UserError("the run's task has no held-out score")
    return Measured(score.nats_per_token, None if math.isnan(score.accuracy) else score.accuracy)


if __name__ == "__main__":
    serve(SCORE, lambda request, _: _score_here(request))
