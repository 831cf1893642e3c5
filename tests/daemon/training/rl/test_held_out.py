"""A held-out task without a reward has no score."""

from dataclasses import replace

import pytest
from rl_builders import RULES, Counting
from rollout_builders import small_engine, small_model

from p2pdiloco.errors import UserError
from p2pdiloco.tasks.rl.environments import Completion, Ended, EnvironmentFailed, Failed
from p2pdiloco.tasks.rl.local_rollout import LocalRollout
from p2pdiloco_daemon.training.rl.held_out import Played, result_of


class Judged:
    """A task whose first calls of `part` fail, and which otherwise gives the reward -1."""

    prompt = Counting().prompt
    tools = ()

    def __init__(self, part: str, num_failures: int) -> None:
        self._part = part
        self._num_failures = num_failures

    def begin(self, _seed: int) -> Judged:
        if self._fails("begin"):
            raise EnvironmentFailed("the judge is down")
        return self

    def step(self, _completion: Completion) -> Ended | Failed:
        return Failed("the judge is down") if self._fails("step") else Ended(-1.0)

    def _fails(self, part: str) -> bool:
        self._num_failures -= part == self._part
        return part == self._part and self._num_failures >= 0


def evaluated(task: Judged) -> Played:
    tasks = replace(RULES.tasks, num_groups=10, group_size=1)
    rollout = LocalRollout(small_engine(small_model()), replace(RULES, task=task, tasks=tasks))
    rollout.finish()
    return result_of(rollout)


@pytest.mark.parametrize("part", ["begin", "step"])
def test_failed_tasks_are_left_out_and_too_many_give_no_result(part: str) -> None:
    played = evaluated(Judged(part, 1))
    assert (played.reward, played.num_tasks) == (-1.0, 9)
    with pytest.raises(UserError, match=r"2 of 10 held-out tasks got no reward.*judge is down"):
        evaluated(Judged(part, 2))
