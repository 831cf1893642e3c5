"""Finds out whether the owner's node can evaluate the run, and has the memory to do so."""

import asyncio
from collections.abc import Callable
from types import NoneType
from typing import NamedTuple

from p2pdiloco.errors import UserError
from p2pdiloco.models.memory.fit import USABLE_SHARE
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.sensors import free_host_bytes
from p2pdiloco_daemon.training.memory.estimates import evaluation_bytes

TIMEOUTS = Timeouts(total_s=300.0)
"""The time limit of the child that looks for a device."""


class Obstacles(NamedTuple):
    """What keeps the owner's node from evaluating, as far as that is known at its start."""

    why_not_evaluated: str | None = None
    """Why the node evaluates nothing, or None if it does evaluate."""
    no_room: str | None = None
    """Why this machine lacks the memory to evaluate without a learner. A learner may evaluate all
    the same, since it can hold the model in fewer bits."""


class _Request(NamedTuple):
    spec: RunSpec
    device: str


_PLACE = ChildFunction(
    "p2pdiloco_daemon.owner.bootstrap_peer.evaluation.obstacles", _Request, NoneType, NoneType
)


async def obstacles_of(spec: RunSpec, device: str, *, is_loaded: bool = False) -> Obstacles:
    """Finds the obstacles. While the model `is_loaded`, the room for it cannot be measured."""
    if not (spec.traits.has_held_out or spec.traits.rolls_out):
        return Obstacles(spec.traits.why_not_evaluated)
    if spec.data.source == "own":
        return Obstacles(
            "the members keep their data to themselves, and evaluate the final model on it"
        )
    return Obstacles(no_room=None if is_loaded else await _why_no_room(spec, device))


async def _why_no_room(spec: RunSpec, device: str) -> str | None:
    """Returns why this machine lacks the memory to evaluate, or None if it has enough.

    If the host's memory is too small, a child looks for a GPU, which the daemon must not touch.
    """
    if evaluation_bytes(spec) <= USABLE_SHARE * await asyncio.to_thread(free_host_bytes):
        return None
    try:
        await call_in_child(_PLACE, _Request(spec, device), TIMEOUTS)
    except (UserError, ChildFailed) as error:
        return str(error)
    return None


def _place(request: _Request, _report: Callable[[None], None]) -> None:
    """Raises UserError in the child unless some device has room."""
    from p2pdiloco_daemon.owner.preflight.model_placement import NoRoom, place_for_evaluation

    try:
        place_for_evaluation(request.spec, request.device)
    except NoRoom as error:
        raise UserError(f"the model {error}") from error


if __name__ == "__main__":
    serve(_PLACE, _place)
