"""Derives the tasks and the random seeds of an RL step from the run's key and the step's number.

A *trajectory* is one attempt at a task, and a *group* is all attempts at the same task. Any worker
can play any trajectory, given only its number.

A step normally has one *draw* of tasks, number 0. If that brings no reward, its dispatcher makes
another. A trajectory's number holds its draw, and its index within the draw.

The trajectory with index i belongs to the draw's group i // group_size. A group shares its
environment's seed, but each trajectory has its own sampling noise.
"""

from dataclasses import dataclass
from hashlib import blake2b

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.spec.rl import HELD_MAX

SHARED = PeerId("")
"""The `StepTasks.owner` of tasks that belong to no node, so that any worker may get them."""


def trajectory_of(draw: int, index: int) -> int:
    """Returns a trajectory's number. A draw has at most `HELD_MAX` trajectories."""
    return draw * HELD_MAX + index


def index_of(trajectory: int) -> int:
    """Returns a trajectory's index within its draw."""
    return trajectory % HELD_MAX


def group_of(trajectory: int, group_size: int) -> int:
    """Returns the number of a trajectory's group, which no group of another draw has."""
    index = index_of(trajectory)
    return trajectory - index + index // group_size


@dataclass(frozen=True, slots=True)
class StepTasks:
    """The tasks of one step."""

    run_id: str
    """The run's id, or a key in its place: a `rules.task_key`, or the name of a held-out set."""
    step: int
    owner: PeerId
    """The node to which the tasks are assigned, or `SHARED`."""
    num_groups: int
    group_size: int
    growth_max: int = 1
    """A dispatcher may add tasks, up to this multiple of `num_groups` (dispatch/step_size.py)."""

    @property
    def num_trajectories_max(self) -> int:
        return self.growth_max * self.num_trajectories

    @property
    def num_trajectories(self) -> int:
        return self.num_groups * self.group_size

    def group_of(self, trajectory: int) -> int:
        return group_of(trajectory, self.group_size)

    def environment_seed(self, trajectory: int) -> int:
        """Returns a seed below 2^63, the same for a whole group."""
        return self._digest(f"environment/{self.group_of(trajectory)}")

    def noise_name(self, trajectory: int) -> str:
        """Returns the key of the trajectory's sampling noise (rollout/sampling.py)."""
        return f"{self.step}/{self.owner}/{trajectory}"

    def noise_seed(self) -> int:
        """Returns the sampling seed, below 2^63."""
        return self._digest("noise")

    def _digest(self, what: str) -> int:
        text = f"{self.run_id}/{self.step}/{self.owner}/{what}"
        return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big") >> 1
