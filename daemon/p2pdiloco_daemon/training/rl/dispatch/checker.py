"""Verifies peers' episodes with this node's rollout worker.

While the worker is down, only transcripts are checked, which needs no model. The node then delays
nobody, and relies on the other nodes to find forged tokens.
"""

import asyncio
import random
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.checks import RolloutConfig, Verdict, check_history, check_transcript
from p2pdiloco.tasks.rl.episodes import unpack
from p2pdiloco_daemon.training.rl.dispatch.arbiter import Arbiter
from p2pdiloco_daemon.training.rl.worker.interface import RolloutsBusy
from p2pdiloco_daemon.training.rl.worker.trajectories import LocalWorker

POLICY_WAIT_S = 5.0
"""The time that a check waits for the worker to install the step's policy."""
RETRY_S = 0.5
"""The delay before a busy worker is asked for a check again."""
HUNG_S = 120.0
"""The timeout per episode, after which the worker counts as down."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Checker:
    """Verifies episodes.

    `own` returns the local worker, if there is one. Peers must not be able to predict `rng`.
    """

    own: Callable[[], LocalWorker | None]
    rulebook_of: Callable[[int], RolloutConfig]
    replayed_share: float
    rng: random.Random
    arbiter: Arbiter | None = None
    """Only with the owner's code. The built-in environments are deterministic."""

    def replaying_all(self) -> Checker:
        return replace(self, replayed_share=1.0)

    def should_replay(self) -> bool:
        """Decides at random whether an episode's tokens are recomputed."""
        return self.rng.random() < self.replayed_share

    async def verdicts(
        self, step: int, episodes: Sequence[bytes], replayed: Collection[int], *, ended: bool
    ) -> Sequence[Verdict]:
        """Returns a verdict on each well-formed episode. `ended` says whether they are complete.

        The episodes at the indices `replayed` are also replayed. A differing result of the owner's
        code is blamed on nobody here.
        """
        found = await self._of_worker(step, episodes, replayed, ended)
        if found is None:
            found = await asyncio.to_thread(self._transcripts, step, episodes, ended)
        return [verdict.excused() for verdict in found] if self.arbiter else found

    async def judge(
        self,
        peer: PeerId,
        step: int,
        data: bytes,
        *,
        replays: bool,
        ended: bool,
        is_generator: bool,
    ) -> Verdict:
        """Like `verdicts` for one episode, but the arbiter may also blame its sender."""
        found = await self._of_worker(step, [data], (0,) if replays else (), ended)
        if found is None:  # A second opinion would come from the same process as the first.
            [verdict] = await asyncio.to_thread(self._transcripts, step, [data], ended)
            if self.arbiter is None:
                return verdict
            return await self.arbiter.resolve_dispute(
                peer, data, verdict, ended=ended, recheck=None, may_rerun=False
            )
        if self.arbiter is None:
            return found[0]

        async def recheck(episode: bytes) -> Sequence[Verdict]:
            return await self.verdicts(step, [episode], (), ended=True)

        return await self.arbiter.resolve_dispute(
            peer, data, found[0], ended=ended, recheck=recheck if is_generator else None
        )

    async def _of_worker(
        self, step: int, episodes: Sequence[bytes], replayed: Collection[int], ended: bool
    ) -> list[Verdict] | None:
        """Returns the local worker's verdicts, or None if it is down, hung or stays busy."""
        give_up_at = asyncio.get_running_loop().time() + POLICY_WAIT_S
        while (own := self.own()) and own.is_ready:
            try:
                async with asyncio.timeout(HUNG_S * max(1, len(episodes))):
                    return await own.check(step, episodes, replayed, ended=ended)
            except TimeoutError:
                break
            except RolloutsBusy:
                if asyncio.get_running_loop().time() >= give_up_at:
                    break
            await asyncio.sleep(RETRY_S)
        return None

    def _transcripts(self, step: int, episodes: Sequence[bytes], ended: bool) -> list[Verdict]:
        rules = self.rulebook_of(step)
        check = check_transcript if ended else check_history
        return [Verdict.of(check(unpack(data), rules)) for data in episodes]
