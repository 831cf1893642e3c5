"""Decides who is at fault when the owner's code gives one result here and another at a peer.

Such an episode is never learnt from. The daemon reruns the code in a process of its own, and this
second opinion is the evidence that `tasks/rl/dispatch/disputes.py` adds up until somebody is
blamed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.checks import RolloutConfig, Verdict, check_history, check_transcript
from p2pdiloco.tasks.rl.dispatch.disputes import Disputes, Finding
from p2pdiloco.tasks.rl.episodes import Episode, pack, unpack
from p2pdiloco_daemon.system.private_text import private

QUEUED_S = 5.0
"""A second opinion that would wait longer is skipped, so that slow code delays no step."""
_TOO_OFTEN = "its results differ from ours far more often than the run's code differs from itself"

Recheck = Callable[[bytes], Awaitable[Sequence[Verdict]]]
"""Has the worker check a complete episode."""


class Arbiter:
    """Resolves disputes about the results of the owner's code.

    `step_aside` is called with the reason when this machine proves unable to run the code.
    """

    def __init__(
        self, rulebook_of: Callable[[int], RolloutConfig], step_aside: Callable[[str], None]
    ) -> None:
        self._rulebook_of = rulebook_of
        self._step_aside = step_aside
        self._disputes = Disputes()
        self._lock = asyncio.Lock()
        self._has_agreed = False
        """Whether the code has ever given a peer's result here."""

    async def resolve_dispute(
        self,
        peer: PeerId,
        data: bytes,
        verdict: Verdict,
        *,
        ended: bool,
        recheck: Recheck | None,
        may_rerun: bool = True,
    ) -> Verdict:
        """Reruns a disputed episode, and decides who is at fault. Returns the final verdict in
        place of the local worker's `verdict`. A failure that the peer reports is disputed only with
        a `recheck`, since a dispatcher merely forwards the failures of others."""
        is_disputed = bool(verdict.result)  # set only if our code disagrees with the episode
        if not is_disputed and (verdict.refusal or not ended):
            return verdict
        episode = await asyncio.to_thread(unpack, data)
        if is_disputed:
            second = await self._second_opinion(episode, ended) if may_rerun else None
            finding = self._compare(verdict, second)
        elif episode.has_failed:
            finding = await self._rerun_failure(episode, recheck) if recheck else None
        else:
            finding = Finding.AGREES
            self._has_agreed = True
        subject = episode.step, (verdict.is_invalid and verdict.result) or episode.tokens
        now = asyncio.get_running_loop().time()
        if not (finding and self._disputes.convicts(peer, finding, subject, now)):
            return verdict.excused()
        if finding is Finding.PEER_DIFFERS:
            last = verdict.refusal or "the code has failed there, and not here"
            return Verdict(f"{_TOO_OFTEN}; the last: {last}")
        error = private(verdict.result)
        self._step_aside(f"the run's code fails here and not at other members: {error}")
        return verdict

    def _compare(self, first: Verdict, second: Verdict | None) -> Finding | None:
        """Interprets a second opinion on a disputed episode. Returns None if it shows nothing."""
        if second is None:  # If the code never succeeded here, blame this node.
            return Finding.FAILS_HERE if first.is_unchecked and not self._has_agreed else None
        if first.is_unchecked:
            return Finding.FAILS_HERE if second.is_unchecked else Finding.WAVERS
        return Finding.PEER_DIFFERS if second.result == first.result else Finding.WAVERS

    async def _rerun_failure(self, episode: Episode, recheck: Recheck) -> Finding | None:
        """Reruns an episode that failed at the peer. The worker runs it only after the daemon has
        succeeded, since a failure may take the code's whole time limit."""
        scored = replace(episode, has_failed=False)
        second = await self._second_opinion(scored, ended=True)
        if second is None or second.is_unchecked:
            return None
        [first] = await recheck(await asyncio.to_thread(pack, scored))
        return Finding.PEER_DIFFERS if first.result == second.result else Finding.WAVERS

    async def _second_opinion(self, episode: Episode, ended: bool) -> Verdict | None:
        """Checks the transcript in the daemon's code process. Returns None if that stays busy."""
        check = check_transcript if ended else check_history
        try:
            async with asyncio.timeout(QUEUED_S):
                await self._lock.acquire()
        except TimeoutError:
            return None
        try:
            refusal = await asyncio.to_thread(
                lambda: check(episode, self._rulebook_of(episode.step))
            )
        finally:
            self._lock.release()
        return Verdict.of(refusal)
