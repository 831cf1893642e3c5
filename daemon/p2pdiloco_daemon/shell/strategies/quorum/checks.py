"""Keeps a fallback and scores the swarm's model, for a check of lone work."""

import asyncio
import math

from p2pdiloco.protocol import events
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco_daemon.shell.interface import Expected, Shell, reason_of
from p2pdiloco_daemon.storage.fallback import Held
from p2pdiloco_daemon.storage.files import logging_store_errors

DEADLINE_S = 600.0
"""A score takes seconds, but may wait for a step of a large model on a CPU."""
LOOK_S = 0.05


class Checks:
    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._storage = shell.storage
        self._in_order = asyncio.Lock()
        """A drop must not overtake the fallback that it ends."""

    async def keep_fallback(self) -> None:
        async with self._in_order:
            try:
                async with asyncio.timeout(DEADLINE_S):
                    model = await self._model()
                await self._storage.disk.run(self._storage.fallback.keep, model)
            except Expected as error:
                self._shell.report_damage(error)
                self._shell.post(events.FallbackKept(_reason_of(error)))
            else:
                self._shell.post(events.FallbackKept())

    async def drop_fallback(self) -> None:
        async with self._in_order:
            with logging_store_errors():
                await self._storage.disk.run(self._storage.fallback.drop)

    async def score(self) -> None:
        try:
            async with asyncio.timeout(DEADLINE_S):
                model = await self._model()
                loss = await self._shell.held_out_loss([held.state.anchor for held in model])
        except Expected as error:
            self._shell.post(events.ModelScored(None, failure=_reason_of(error)))
            return
        digests = tuple(records[-1].digest if records else state.digest for state, records in model)
        is_usable = loss is None or math.isfinite(loss)
        self._shell.post(events.ModelScored(loss if is_usable else math.inf, digests))

    async def _model(self) -> list[Held]:
        """Waits until all fragments are held, and the core has learnt of their newest merges."""
        while True:
            model = [self._held(register) for register in self._shell.node.state.registers]
            if all(model):
                return [held for held in model if held]
            await asyncio.sleep(LOOK_S)

    def _held(self, register: FragmentProgress) -> Held | None:
        state, chain = self._storage.replica.state(register.index), register.chain
        if state is None or chain is None:
            return None
        is_known = state.digest == (chain.head.state_digest if chain.head else chain.digest)
        return Held(state, tuple(chain.records)) if is_known else None


def _reason_of(error: BaseException) -> str:
    is_late = isinstance(error, TimeoutError)
    return f"the model was not ready in {DEADLINE_S:.0f} s" if is_late else reason_of(error)
