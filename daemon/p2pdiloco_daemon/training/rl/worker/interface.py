"""The dispatcher's view of a rollout worker.

*Step* s of an RL run generates with version s of the model, the *policy*. It has many
*trajectories*, each of which is one attempt at a task. In a *turn*, a worker generates the next
answer of a trajectory, and the environment replies to it. An *episode* is the record of a
trajectory's tokens.

A worker *holds* its latest result for each trajectory until the step ends. The dispatcher then need
not send the episode back for the next turn, and a new dispatcher can collect the results.

`trajectories.LocalWorker` implements `Worker` over the control socket of this node's worker, and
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
    """A worker's policy version, its capacity and speed (`load`), and the round-trip time to it."""

    version: int
    load: Load
    rtt_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Played:
    """The result of a turn."""

    held: Held
    """Names the next turn as READY, or this turn as ENDED if it was the trajectory's last."""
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
        """Returns the result that the worker holds for a trajectory. Fails if there is none."""

    async def play(self, turn: TurnId, history: bytes) -> Played:
        """Generates a turn's answer, and runs the environment on it. Cancelling the call stops it.

        `history` is the packed episode so far. It is empty for the first turn, and may be empty if
        the worker holds the result of the previous turn.
        """
