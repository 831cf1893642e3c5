"""The dispatcher's view of a rollout worker.

`trajectories.LocalWorker` implements it over the control socket of this node's rollout worker, and
`rl.dispatch.client.RemoteWorker` over the network.
"""

from dataclasses import dataclass
from typing import Protocol

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.tasks.rl.dispatch.turns import Held, Load, TurnId


class RolloutsBusy(P2PDilocoError):
    """The worker cannot answer now; the request may be retried."""


class RolloutsFull(RolloutsBusy):
    """The worker runs, but has as many requests as it may."""


class TurnRefused(P2PDilocoError):
    """The turn belongs to another step, or its history is invalid."""


@dataclass(frozen=True, slots=True)
class WorkerLoad:
    """A worker's policy version and load, and the round-trip time to it."""

    version: int
    load: Load
    rtt_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Played:
    """A trajectory after a turn. Either its next turn is READY, or this turn has ENDED it."""

    held: Held
    num_reused: int
    """Prompt tokens that came from the cache."""
    episode: bytes
    """The packed episode so far, with the environment's last reply. It has not been checked."""


class Worker(Protocol):
    """A local or remote rollout worker. Calls raise RolloutsBusy or TurnRefused, and remote ones
    also ExchangeError or PeerError."""

    async def load(self) -> WorkerLoad:
        """Returns the worker's load. Fails while it has no policy."""

    async def held(self, step: int, trajectory: int) -> Played:
        """Returns the last result for a trajectory of the current step; fails if there is none."""

    async def play(self, turn: TurnId, history: bytes) -> Played:
        """Generates a turn and runs the environment; cancelling withdraws it. `history` is the
        packed episode so far. It may be empty for the first turn, or the one after a held turn."""
