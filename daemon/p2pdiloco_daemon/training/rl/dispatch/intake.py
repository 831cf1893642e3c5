"""Takes in the episodes that peers send: checks their shape, and offers them to the drafter.

The *drafter* speeds up this node's generation, by guessing its next tokens from earlier answers.
The dispatcher's drafter thus sees all episodes of a step, and any other node's sees those that the
node trains on.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pdiloco.tasks.rl.checks import RolloutConfig, check_shape
from p2pdiloco.tasks.rl.episodes import unpack


@dataclass(frozen=True, slots=True)
class Intake:
    """`rulebook_of` gives a step's rules, and runs in a thread. `draft_from` takes an episode."""

    rulebook_of: Callable[[int], RolloutConfig]
    draft_from: Callable[[bytes], None]

    async def take(self, step: int, episodes: Sequence[bytes], *, are_ended: bool = True) -> None:
        """Takes packed episodes. Raises PeerError if one does not fit the step."""
        await asyncio.to_thread(self._check, step, episodes)
        if are_ended:
            for episode in episodes:
                self.draft_from(episode)

    def _check(self, step: int, episodes: Sequence[bytes]) -> None:
        rules = self.rulebook_of(step)
        for data in episodes:
            check_shape(unpack(data), rules)
