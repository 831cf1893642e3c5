"""The bootstrap peer's workload: what it does besides following the merges."""

import asyncio
from collections.abc import Coroutine, Mapping
from typing import NoReturn, Protocol

from p2pdiloco_daemon.training.reporting.reporter import WorkloadReport


class Curves(Protocol):
    """Writes the run's curves for TensorBoard. Its methods block."""

    def add(self, tokens: int, scalars: Mapping[str, float]) -> None: ...


class BootstrapWorkload(WorkloadReport):
    """The bootstrap peer's part in a kind of run."""

    evaluates_loss = True
    """Whether an evaluation computes a held-out loss. Only then can it judge unwitnessed merges."""

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        """Returns, by name, the work that runs until the bootstrap peer leaves."""
        return {}

    async def raise_on_failure(self) -> NoReturn:
        """Raises UserError once no member can train in this run, and otherwise waits for ever."""
        while True:
            await asyncio.Event().wait()

    async def why_no_result(self) -> str | None:
        """Returns why the model of a run that has ended is no result, or None if it is one."""
        return None
