"""Keeps a learner's curves in DIR/losses.json, so that they go on after a pause or a restart."""

import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from pydantic import TypeAdapter, ValidationError

from p2pdiloco_daemon.status.curve import Curve
from p2pdiloco_daemon.storage.node_storage import NodeStorage

_SAVED = "losses"
_POINTS = TypeAdapter(dict[str, list[tuple[int, float]]])

logger = logging.getLogger(__name__)


@asynccontextmanager
async def keeping_curves(curves: Mapping[str, Curve], storage: NodeStorage) -> AsyncIterator[None]:
    """Fills the empty `curves` with their saved points, and saves them after the block."""
    saved = await storage.disk.run(_load, storage)
    for name, curve in curves.items():
        for step, value in saved.get(name, ()):
            curve.add(step, value)
    try:
        yield
    finally:
        storage.save_json(_SAVED, {name: curve.points() for name, curve in curves.items()})


def _load(storage: NodeStorage) -> dict[str, list[tuple[int, float]]]:
    try:
        return _POINTS.validate_python(storage.load_json(_SAVED) or {})
    except ValidationError:
        logger.warning("the saved curves are damaged, so the page's charts begin anew")
        return {}
