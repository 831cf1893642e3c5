"""Keeps the best model of a running bootstrap peer on disk, within the write budget."""

import logging
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from p2pdiloco.node import Node
from p2pdiloco.optim.merge import Vector
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import (
    EvaluatedModel,
    describe_best,
    read_best,
    remove_best,
    write_best,
)
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.node_storage import NodeStorage

BEST = "best model"
"""The name of the best model's writes in the disk queue."""

logger = logging.getLogger(__name__)


class BestKeeper:
    """Holds the best model's description in `evaluated`, and writes its weights to disk.

    The constructor reads the directory, and blocks.
    """

    def __init__(self, directory: Path, storage: NodeStorage, budget_share: float) -> None:
        self.evaluated = describe_best(directory)
        self._directory = directory
        self._disk = storage.disk
        self._sizes = [fragment.size for fragment in storage.replica.fragments]
        self._disk.set_budget(BEST, budget_share, 4 * sum(self._sizes))

    async def keep(
        self, evaluated: EvaluatedModel, anchors: Sequence[Vector], at_once: bool
    ) -> None:
        """Makes this the best model. Unless `at_once` is set, the write may wait for its budget.

        Raises StoreError if the disk fails, in which case the earlier model stays the best.
        """
        write = partial(write_best, self._directory, evaluated, anchors)
        await self._disk.write_or_defer(BEST, write, is_forced=at_once)
        self.evaluated = evaluated

    async def read(self) -> tuple[EvaluatedModel | None, Sequence[Vector]]:
        """Returns the best model and its weights, or None and no weights if they cannot be read."""
        await self._disk.write_now(BEST)
        if self.evaluated:
            with logging_store_errors():
                return await self._disk.run(read_best, self._directory, self._sizes)
        return None, ()

    def drop_if_tainted(self, node: Node) -> None:
        """Forgets and removes the best model if it may contain a false merge."""
        if self.evaluated and is_tainted(self.evaluated, node):
            logger.warning("the best model is dropped, because it may contain a false merge")
            self.evaluated = None
            self._disk.cancel(BEST)
            self._disk.save(BEST, remove_best, self._directory)


def is_tainted(evaluated: EvaluatedModel, node: Node) -> bool:
    """Whether a merge was proved false, and the run has left this model's lineage."""
    if not any(accusation.proof for accusation in node.read.defences().flagged.values()):
        return False
    for fragment in node.read.fragments():
        chain = fragment.chain
        version = evaluated.versions[fragment.index]
        if chain and version > chain.base and not fragment.is_catching_up:
            record = chain.record(version)
            if record is None or record.state_digest != evaluated.digests[fragment.index]:
                return True
    return False
