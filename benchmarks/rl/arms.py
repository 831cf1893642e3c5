"""The arms of `benchmarks.rl.war`, which take turns step by step.

A block has one step for each arm, and its steps have the same tasks and sampling noise.
Every process derives a step's arm from its number.
"""

from dataclasses import dataclass, replace
from functools import cache
from unittest.mock import patch

from p2pdiloco.tasks.rl.assignment import StepTasks


@dataclass(frozen=True, slots=True)
class Arm:
    name: str
    drafts: bool
    places: bool
    """Without placement, a trajectory begins on the worker with the fewest turns, and stays."""


BASELINE = Arm("neither", drafts=False, places=False)
ARMS = (
    BASELINE,
    Arm("drafts", drafts=True, places=False),
    Arm("placement", drafts=False, places=True),
    Arm("both", drafts=True, places=True),
)
_ORDERS = {
    2: ((3, 0), (0, 3)),
    4: ((0, 1, 3, 2), (1, 2, 0, 3), (2, 3, 1, 0), (3, 0, 2, 1)),
}
"""Balanced Latin squares: each arm has each place once, and follows each other arm once."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """The block and the arm of each step of one swarm."""

    num_arms: int
    """All four, or only the baseline and the product's default."""
    first_block: int = 0

    def block_of(self, step: int) -> int:
        return self.first_block + step // self.num_arms

    def arm_of(self, step: int) -> Arm:
        orders = _ORDERS[self.num_arms]
        order = orders[self.block_of(step) % len(orders)]
        return ARMS[order[step % self.num_arms]]


@cache
def repeat_tasks_within_blocks(schedule: Schedule) -> None:
    """Makes this process derive the tasks and the noise of a step from its block.

    Only the first call has an effect. A worker that was forked from its node calls this again, and
    would otherwise divide the step twice, so that several blocks had the same tasks.
    """
    digest = StepTasks._digest
    noise_name = StepTasks.noise_name

    def of_block(tasks: StepTasks) -> StepTasks:
        return replace(tasks, step=schedule.block_of(tasks.step))

    patch.object(StepTasks, "_digest", lambda tasks, what: digest(of_block(tasks), what)).start()
    patch.object(StepTasks, "noise_name", lambda tasks, i: noise_name(of_block(tasks), i)).start()
