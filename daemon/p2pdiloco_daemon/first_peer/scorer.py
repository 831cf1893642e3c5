"""Lets one evaluation run at a time, the urgent ones first."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence

from p2pdiloco.optim.merge import Vector
from p2pdiloco_daemon.first_peer.scoring import Findings, NotEnoughMemory, ScoreOptions, ScorerHangs
from p2pdiloco_daemon.learner.messages import Measured

Examine = Callable[[Sequence[Vector], ScoreOptions], Coroutine[None, None, Findings]]


class Scorer:
    """Runs one evaluation at a time, since there is memory for one. An urgent one preempts the
    others: they can take minutes, and a check of unwitnessed work holds up this peer's merges."""

    def __init__(self, examine: Examine) -> None:
        self._examine = examine
        self._turn = asyncio.Lock()
        self._background: asyncio.Task[Findings] | None = None

    async def measure(self, anchors: Sequence[Vector]) -> Measured | None:
        """Evaluates the anchors at once if there is room, to check unwitnessed work."""
        try:
            return (await self.examine(anchors, ScoreOptions(is_urgent=True))).merged
        except (NotEnoughMemory, ScorerHangs):
            return None

    async def examine(self, anchors: Sequence[Vector], wanted: ScoreOptions) -> Findings:
        """Evaluates the anchors. If preempted, it repeats as urgent, so it yields only once."""
        if not (wanted.is_urgent or self._turn.locked()):
            if (findings := await self._unless_displaced(anchors, wanted)) is not None:
                return findings
        elif wanted.is_urgent and self._background:
            self._background.cancel()
        async with self._turn:
            return await self._examine(anchors, wanted._replace(is_urgent=True))

    async def _unless_displaced(
        self, anchors: Sequence[Vector], wanted: ScoreOptions
    ) -> Findings | None:
        async with self._turn:
            work = self._background = asyncio.create_task(self._examine(anchors, wanted))
            try:
                await asyncio.wait((work,))
            finally:
                self._background = None
                if work.cancel():
                    await asyncio.wait((work,))
        return None if work.cancelled() else work.result()
