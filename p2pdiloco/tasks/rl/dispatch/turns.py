"""The types, events and actions of rollout dispatch.

In each turn of a trajectory, some worker's engine generates one answer of the policy, and the
environment then acts on it. The next turn's prompt is the whole trajectory so far, until the
environment ends it. As in GRPO, the trajectories of a group start from the same prompt.

A turn's tokens are a function of the weights, prompt, seed and trajectory (rollout/sampling.py). An
environment is a function of its seed and the answers. Lost work can therefore be repeated, and if a
turn is generated twice, either result will do.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Annotated

from pydantic import Field

from p2pdiloco.protocol.ids import Count, PeerId, Seconds
from p2pdiloco.spec.rl import HELD_MAX
from p2pdiloco.tasks.rl.assignment import index_of, trajectory_of

TOKENS_MAX = 1 << 24
"""A bound on reported trajectory lengths, far above any model's context."""

_Tokens = Annotated[int, Field(ge=0, le=TOKENS_MAX)]


@dataclass(frozen=True, slots=True, order=True)
class TurnId:
    """Identifies a turn by its step, its trajectory, and its index from 0 in that trajectory."""

    step: Count
    trajectory: Count
    turn: Annotated[int, Field(ge=0, lt=2**20)]

    def __str__(self) -> str:
        return f"step {self.step} trajectory {self.trajectory} turn {self.turn}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """The trajectories of one draw of a step: index i belongs to group i // group_size."""

    number: int
    prompt_tokens: tuple[int, ...]
    """The prompt length of each group."""
    group_size: int
    draw: int = 0
    """The number of this set of tasks. A step draws a further set if one brings no reward."""
    growth: int = 1
    """Its size, as a multiple of the smallest step (step_size.py)."""
    why_unplayable: str | None = None
    """If none of its tasks can begin, the reason for the last one."""

    @property
    def num_trajectories(self) -> int:
        return len(self.prompt_tokens) * self.group_size

    def turn_id(self, index: int, turn: int) -> TurnId:
        return TurnId(self.number, trajectory_of(self.draw, index), turn)

    def has(self, turn: TurnId) -> bool:
        """Returns whether the turn is of this step and this draw."""
        index = index_of(turn.trajectory)
        return index < self.num_trajectories and turn == self.turn_id(index, turn.turn)


class Holding(Enum):
    """The stages of a turn at a worker, in order."""

    READY = "ready"
    """The environment has acted; the turn may be generated, here or elsewhere."""
    GENERATING = "generating"
    ACTING = "acting"
    """The turn is generated, and the environment is acting on it."""
    ENDED = "ended"
    """The turn was the trajectory's last, and the reward is known."""


@dataclass(frozen=True, slots=True)
class Held:
    """How far a trajectory has come at a worker, which keeps its latest result for the dispatcher.

    `holding` is the stage of `turn`. `num_tokens` includes the prompt.
    """

    turn: TurnId
    holding: Holding
    num_tokens: _Tokens


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """An engine's capacity and speed, as its worker measured them on the real policy."""

    num_rows: Annotated[int, Field(ge=1, lt=2**16)]
    """The sequences of the greatest length that it can run at once."""
    cache_tokens: Annotated[int, Field(ge=1, le=2**40)]
    """The capacity of the prefix cache. It covers the prefixes of running turns, not their rows."""
    prefill_tokens_per_s: Annotated[float, Field(gt=0, le=1e9, allow_inf_nan=False)]
    token_s: Annotated[
        tuple[tuple[Annotated[int, Field(ge=1)], Annotated[Seconds, Field(gt=0)]], ...],
        Field(min_length=1, max_length=32),
    ]
    """(batch size, seconds per token and sequence), ascending; speculation included."""
    held: Annotated[tuple[Held, ...], Field(max_length=HELD_MAX)] = ()
    row_tokens: Annotated[int, Field(ge=0, le=2**40)] = 0
    """The tokens that all rows may hold together, or 0 if the worker does not say.

    Rows are as long as the longest sequence, so short sequences get more than `num_rows`. A row
    keeps its history between two turns, whatever `cache_tokens` is, until a newcomer needs it.
    """


@dataclass(frozen=True, slots=True)
class LoadReported:
    """A worker is available; `rtt_s` is the measured round-trip time."""

    worker: PeerId
    load: Load
    rtt_s: float


@dataclass(frozen=True, slots=True)
class WorkerInstalling:
    """At the start of the step, a worker still has the weights of the step before. `LoadReported`
    follows once it has installed the new ones."""

    worker: PeerId
    load: Load
    rtt_s: float


@dataclass(frozen=True, slots=True)
class TurnFinished:
    """Answers `Place`: the turn is generated, and the environment is acting on it.

    `num_tokens` is the trajectory's new length. `num_reused` counts the prompt tokens that came
    from the cache.
    """

    worker: PeerId
    turn: TurnId
    num_tokens: int
    num_reused: int


@dataclass(frozen=True, slots=True)
class TurnFailed:
    """Answers `Place`: the turn was not generated, or its result was refused."""

    worker: PeerId
    turn: TurnId
    reason: str


@dataclass(frozen=True, slots=True)
class TurnReady:
    """The environment has answered: this turn may be generated. The caller has all its tokens."""

    turn: TurnId
    num_tokens: int


@dataclass(frozen=True, slots=True)
class TrajectoryEnded:
    """The environment ended the trajectory after this turn; the caller has all its tokens."""

    turn: TurnId


@dataclass(frozen=True, slots=True)
class WorkerLost:
    """The worker left, timed out or was suspended. Its turns in progress are lost."""

    worker: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class TimePassed:
    """The deadline that was asked for has passed."""


Event = (
    LoadReported
    | WorkerInstalling
    | TurnFinished
    | TurnFailed
    | TurnReady
    | TrajectoryEnded
    | WorkerLost
    | TimePassed
)


@dataclass(frozen=True, slots=True)
class Place:
    """Has a worker generate a turn, and sends it any part of the prompt that it lacks.

    `TurnFinished`, `TurnFailed` or `WorkerLost` answers it.
    """

    worker: PeerId
    turn: TurnId


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Cancels a turn at a worker, which may have dropped it already."""

    worker: PeerId
    turn: TurnId
    reason: str
    is_overdue: bool = False
    """The worker missed the turn's deadline."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The trajectory is abandoned; its group continues without it."""

    trajectory: int
    reason: str


Action = Place | Withdraw | GiveUp
