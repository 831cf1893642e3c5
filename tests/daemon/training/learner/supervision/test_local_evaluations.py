"""A member evaluates its own model within a budget that all of its learner's evaluations share."""

from random import Random

import pytest

from p2pdiloco_daemon.training.learner.messages import Evaluated, Ready, SampleCounted, StepsDone
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations

STEP_TOKENS = 10


class Member:
    """A learner that evaluates whenever it is asked to, and whose steps predict how long for."""

    def __init__(self, step_s: float, score_s: float, every_steps: int = 1) -> None:
        self.evaluations = LocalEvaluations(every_steps, has_own_data=False)
        self.now = 0.0
        self.num_steps = 0
        self.evaluated_at_steps: list[int] = []
        self._step_s = step_s
        self._score_s = score_s
        self.evaluations.take(SampleCounted(round(2 * STEP_TOKENS * score_s / step_s)), self.now)

    @property
    def trained_share(self) -> float:
        return self.num_steps * self._step_s / self.now

    def train(self, num_steps: int) -> None:
        for _ in range(num_steps):
            self.now += self._step_s
            self.num_steps += 1
            done = StepsDone(self.num_steps, 1, STEP_TOKENS, self._step_s, 0.0, 1.0)
            if self.evaluations.take(done, self.now):
                self.now += self._score_s
                self.evaluations.take(Evaluated(1.0, self.num_steps, self._score_s), self.now)
                self.evaluated_at_steps.append(self.num_steps)

    def evaluate_other_model(self) -> None:
        self.now += self._score_s
        self.evaluations.account.charge(self._score_s, sample_share=1.0)


@pytest.mark.parametrize("seed", range(8))
def test_scores_keep_to_their_share_wherever_the_run_ends(seed: int) -> None:
    random = Random(seed)
    step_s = random.uniform(0.5, 20)
    member = Member(step_s, score_s=random.uniform(0.5, 2) * step_s)
    for _ in range(120):
        member.train(1)
        assert member.trained_share >= 0.95
    assert member.trained_share < 0.98


def test_scores_for_the_bootstrap_peer_and_its_own_share_one_budget() -> None:
    member = Member(step_s=6, score_s=12, every_steps=1000)
    for _ in range(10):
        member.train(65)
        member.evaluate_other_model()
    assert member.evaluated_at_steps and member.trained_share > 0.95


def test_checks_are_paid_for_by_later_scores() -> None:
    """Three scores are 4 % of 742.5 s."""
    member = Member(step_s=10, score_s=9.9)
    for _ in range(2):
        member.train(1)
        member.evaluate_other_model()
    member.train(100)
    assert member.evaluated_at_steps[0] == 73


@pytest.mark.parametrize(("step_s", "steps"), [(0.1, [100, 200]), (10, [12, 24])])
def test_a_score_is_due_after_a_hundred_steps_or_two_minutes(
    step_s: float, steps: list[int]
) -> None:
    member = Member(step_s, score_s=0.125, every_steps=100)
    member.now = 3600  # a wait for the start makes nothing due
    member.train(200)
    assert member.evaluated_at_steps[:2] == steps


@pytest.mark.parametrize(
    ("has_own_data", "step", "evaluates"), [(True, 0, True), (True, 5, False), (False, 0, False)]
)
def test_only_the_base_on_a_members_own_data_is_evaluated_before_a_step(
    has_own_data: bool, step: int, evaluates: bool
) -> None:
    evaluations = LocalEvaluations(100, has_own_data)
    assert evaluations.take(Ready(1, "cpu", step), now=0.0) == evaluates
