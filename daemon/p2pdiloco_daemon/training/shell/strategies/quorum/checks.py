"""The I/O of a trial, which checks unwitnessed work by its held-out loss.

The node keeps its current model as a fallback, to which it can revert, and evaluates the swarm's
model.
"""

import asyncio
import math

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.protocol import events
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.kept_states import Checkpoint, checkpoint_of
from p2pdiloco_daemon.training.shell.interface import Expected, Shell, reason_of

DEADLINE_S = 600.0
"""The longest wait until all fragments of the model are here. The evaluation that follows has a
deadline of its own."""
POLL_S = 0.05
DROP_RETRY_S = 5.0


class Checks:
    """Carries out the actions `KeepFallback`, `DropFallback` and `EvaluateModel`."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._storage = shell.storage
        self._num_kept = 0
        """Counts the requests to keep a fallback, so that a late drop notices a newer one."""

    async def keep_fallback(self) -> None:
        """Keeps the current model as the fallback, and posts `FallbackKept` with any failure."""
        self._num_kept += 1
        async with self._storage.fallback_lock:
            try:
                await self._storage.disk.run(self._storage.fallback.keep, await self._model())
            except Expected as error:
                self._shell.report_damage(error)
                self._shell.post(events.FallbackKept(reason_of(error)))
            else:
                self._shell.post(events.FallbackKept())

    async def drop_fallback(self) -> None:
        """Drops the fallback once it is not needed, unless a newer one has replaced it by then."""
        num_kept = self._num_kept
        while num_kept == self._num_kept:
            async with self._storage.fallback_lock:
                if not await self._is_only_whole_model():
                    with logging_store_errors():
                        await self._storage.disk.run(self._storage.fallback.drop)
                    return
            await asyncio.sleep(DROP_RETRY_S)

    async def _is_only_whole_model(self) -> bool:
        """Returns whether the fallback is the only whole model on disk, and must therefore stay.

        That is so if the run has ended and the disk refuses the new model. The logs then hold a mix
        of both models, which no further training will repair.
        """
        if not self._shell.node.read.progress().is_ending:
            return False
        self._storage.flush()
        await self._storage.disk.run(lambda: None)  # This waits for the writes queued before it.
        return bool(self._storage.disk.error)

    async def evaluate(self) -> None:
        """Evaluates the current model, and posts `ModelEvaluated` with its loss or with the
        failure."""
        try:
            model = await self._model()
            score = await self._shell.held_out_loss([held.state.anchor for held in model])
        except Expected as error:
            self._shell.post(events.ModelEvaluated(None, failure=reason_of(error)))
            return
        digests = tuple(records[-1].digest if records else state.digest for state, records in model)
        if score is None:
            self._shell.post(events.ModelEvaluated(None, digests))
            return
        loss = score.loss if math.isfinite(score.loss) else math.inf
        evaluated = events.ModelEvaluated(loss, digests, precision=score.precision)
        self._shell.post(evaluated)

    async def _model(self) -> Checkpoint:
        """Waits until all fragments are held, and the core has learnt of their newest merges."""
        for _ in range(round(DEADLINE_S / POLL_S)):
            model = checkpoint_of(self._storage.replica, self._shell.node.read.fragments())
            if model:
                return model
            await asyncio.sleep(POLL_S)
        raise P2PDilocoError(f"the model was not ready in {DEADLINE_S:.0f} s")
