"""A held-out task without a reward has no score."""

import threading
from collections.abc import Sequence
from dataclasses import replace

import pytest
from rl_builders import RULES, Counting
from rollout_builders import small_engine, small_model

from benchmarks.harness.daemons import wait_until
from p2pdiloco.errors import UserError
from p2pdiloco.tasks.rl.environments import Completion, Ended, EnvironmentFailed, Failed, Finished
from p2pdiloco.tasks.rl.playing import LocalRollout
from p2pdiloco_daemon.training.rl.held_out import Played, result_of
from p2pdiloco_daemon.training.rl.worker.evaluations import Evaluations
from p2pdiloco_daemon.training.rl.worker.messages import Evaluate, Evaluated, Message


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
    return result_of(rollout.played, 4)


@pytest.mark.parametrize("part", ["begin", "step"])
def test_failed_tasks_are_left_out_and_too_many_give_no_result(part: str) -> None:
    played = evaluated(Judged(part, 1))
    assert (played.reward, played.num_tasks) == (-1.0, 9)
    with pytest.raises(UserError, match=r"2 of 10 held-out tasks got no reward.*judge is down"):
        evaluated(Judged(part, 2))


class Batched(Judged):
    """Gives each answer the size of its call. The first answer that it sees makes any call fail."""

    def __init__(self) -> None:
        super().__init__("", 0)
        self.may_answer = threading.Event()
        self._bad: Finished | None = None

    def begin(self, _seed: int) -> Judged:
        return Judged("", 0)

    def score(self, group: Sequence[Finished]) -> list[Ended | Failed]:
        assert self.may_answer.wait(300)
        self._bad = self._bad or group[0]
        return [Failed("a bad answer") if self._bad in group else Ended(len(group))] * len(group)


def test_tasks_are_scored_in_batches_and_a_bad_answer_costs_only_its_task() -> None:
    task = Batched()
    task.may_answer.set()
    played = evaluated(task)
    assert (played.reward, played.num_tasks) == ((3 * 1 + 4 * 4 + 2 * 2) / 9, 9)


def test_the_worker_is_free_while_a_slow_reward_scores_the_held_out_tasks() -> None:
    task, told = Batched(), list[Message]()
    rules = replace(RULES, task=task, tasks=replace(RULES.tasks, num_groups=12, group_size=1))
    evaluations = Evaluations(lambda _: small_engine(), lambda _: rules, 4, "float32", told.append)
    weights = dict(small_model().named_parameters())
    evaluations.submit(Evaluate(1), weights, "first")
    while evaluations.has_work:
        evaluations.step()
    evaluations.cancel(1)
    evaluations.submit(Evaluate(2), weights, "second")
    assert not evaluations.has_work, "the code is still busy"
    task.may_answer.set()

    def results() -> list[Evaluated]:
        evaluations.report()
        while evaluations.has_work:
            evaluations.step()
        return [each for each in told if isinstance(each, Evaluated)]

    [result] = wait_until("the result", results)
    assert (result.id, result.reward, result.num_tasks) == (2, 4, 12)
