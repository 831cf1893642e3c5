"""The task of `benchmarks.rl.coding_agent`, as an environment of real daemons.

An owner's code could not give the same prompt and turns, so the task takes the place of a built-in
environment, in the nodes of `benchmarks.rl.war` only.
"""

from benchmarks.rl.coding_agent import Renames, Session
from p2pdiloco.registry import ENVIRONMENTS
from p2pdiloco.tasks.rl.environments import Ended

NAME = "guess"
"""The environment that is replaced. The run's other processes would refuse a new name."""


def register() -> None:
    ENVIRONMENTS[NAME] = lambda _argument, _rl: _UnrewardedRenames()


class _UnrewardedRenames(Renames):
    def begin(self, seed: int) -> Session:
        return _UnrewardedSession(self.edits(seed))


class _UnrewardedSession(Session):
    """It always earns 0, so that the policy stays the same for all arms."""

    def truncate(self) -> Ended:
        return Ended(0.0)
