"""Tracks a step's trajectories for the dispatcher, and estimates their remaining length.

A trajectory is one attempt at a task, in one or more turns. The attempts at the same task form a
group. The estimates follow WAR (arXiv 2607.17299).
"""

from dataclasses import dataclass, field
from enum import Enum

from p2pdiloco.pacing.schedule import Average
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.turns import Holding, Step, TurnId

FOLLOW = 0.3
"""The weight of the newest observation in the moving averages (WAR's alpha)."""
TURNS_PRIOR = 4.0
NEW_TOKENS_PRIOR = 128.0
"""The estimates before the step's first observation."""


class TrajectoryStage(Enum):
    """The stage of a trajectory; `placement.py` draws the transitions."""

    WAITING = "waiting"
    GENERATING = "generating"
    ACTING = "acting"
    ENDED = "ended"
    GIVEN_UP = "given up"


_HOLDING_OF_STAGE = {
    TrajectoryStage.WAITING: Holding.READY,
    TrajectoryStage.GENERATING: Holding.GENERATING,
    TrajectoryStage.ACTING: Holding.ACTING,
    TrajectoryStage.ENDED: Holding.ENDED,
}
_ORDER = list(Holding)


@dataclass(slots=True)
class Trajectory:
    """One trajectory's progress. `turn` is the number of its current turn."""

    id: int
    group: int
    prompt_tokens: int
    """The trajectory's length before that turn."""
    num_tokens: int
    """The length including the answer, once it is generated."""
    since: float
    """When the current stage began."""
    stage: TrajectoryStage = TrajectoryStage.WAITING
    turn: int = 0
    worker: PeerId | None = None
    """The worker at which the trajectory is active. It is None while waiting, and after the end."""
    home: PeerId | None = None
    """The worker at which it was active last, and which may have its history cached."""
    computed: int = 0
    """The number of tokens of the history that `home` has computed."""
    tries: int = 0
    """Times that this turn was placed."""
    deadline: float | None = None
    """When the turn times out."""

    @property
    def is_open(self) -> bool:
        return self.stage not in (TrajectoryStage.ENDED, TrajectoryStage.GIVEN_UP)

    def is_behind(self, turn: int, holding: Holding) -> bool:
        """Returns whether this turn and stage are ahead of the known progress."""
        if not self.is_open:
            return False
        known = self.turn, _ORDER.index(_HOLDING_OF_STAGE[self.stage])
        return known < (turn, _ORDER.index(holding))


def _average() -> Average:
    return Average(weight=FOLLOW)


@dataclass(slots=True)
class Expectations:
    """WAR's moving averages of turns per trajectory and tokens per turn, by group. A group without
    observations uses the overall average."""

    _turns: dict[int, Average] = field(default_factory=dict)
    _new_tokens: dict[int, Average] = field(default_factory=dict)
    _all_turns: Average = field(default_factory=_average)
    _all_new_tokens: Average = field(default_factory=_average)
    _growth: Average = field(default_factory=_average)

    def trajectory_ended(self, group: int, turns: int) -> None:
        self._turns.setdefault(group, _average()).add(turns)
        self._all_turns.add(turns)

    def turn_finished(self, group: int, new_tokens: int) -> None:
        self._new_tokens.setdefault(group, _average()).add(new_tokens)
        self._all_new_tokens.add(new_tokens)

    def grew(self, num_tokens: float) -> None:
        """Records the tokens that a turn and the environment's reply to it have added."""
        self._growth.add(num_tokens)

    @property
    def is_growth_known(self) -> bool:
        """Whether any trajectory has reached a second turn."""
        return self._growth.value is not None

    def later_tokens(self, group: int, turn: int) -> float:
        """Estimates how many tokens the turns after this one will add.

        The estimate is 0 until a second turn has been seen, so that a single-turn task fills the
        caches.
        """
        return (self.turns_left(group, turn) - 1) * (self._growth.value or 0.0)

    def turns(self, group: int) -> float:
        """Estimates the turns of a whole trajectory of this group."""
        return self._known(self._turns.get(group), self._all_turns, TURNS_PRIOR)

    def turns_left(self, group: int, turn: int) -> float:
        """Estimates the remaining turns, including this one. Lengths are long-tailed, so a
        trajectory past its group's average is expected to grow by half."""
        return max(1.0, self.turns(group) - turn, turn / 2)

    def new_tokens(self, group: int) -> float:
        """Estimates the length of one answer."""
        return self._known(self._new_tokens.get(group), self._all_new_tokens, NEW_TOKENS_PRIOR)

    @staticmethod
    def _known(of_group: Average | None, of_all: Average, prior: float) -> float:
        if of_group is not None and of_group.value is not None:
            return of_group.value
        return prior if of_all.value is None else of_all.value


def trajectories_of(step: Step, now: float) -> list[Trajectory]:
    """Returns the step's trajectories in their initial state."""
    trajectories = []
    for index in range(step.num_trajectories):
        group = index // step.group_size
        num_tokens = step.prompt_tokens[group]
        trajectories.append(Trajectory(index, group, num_tokens, num_tokens, now))
    return trajectories


def turn_id(step: Step, trajectory: Trajectory) -> TurnId:
    return step.turn_id(trajectory.id, trajectory.turn)
