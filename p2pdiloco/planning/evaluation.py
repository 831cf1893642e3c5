"""Decides which evaluation comes next, and on how many of the held-out examples.

A learner stops training while it evaluates. The rule is therefore that evaluations wait until those
so far have taken no more than `TIME_SHARE` of the time since its first step. The curve's sample is
chosen once, so that a run has time for about twenty points. An RL run's sample is fixed, so it
may take more time instead.

Evaluations measure the base model before training, the points of the merged model's loss curve, and
the final model. They also check unwitnessed work before the node accepts it. The *result* compares
the base and the final model on a larger sample. An idle learner *prepares* it, by evaluating the
base on that sample ahead of time.

A sample is always the first of the held-out examples. Checks and members use the task's standard
sample, which costs a few steps and is the same on every node. Any other sample is given as a
`sample_share` of that one, which may be above 1. `curve_share` and `result_share` choose it.

The owner's node asks `next_evaluation` about the merged model, and each learner's node asks
`next_local_evaluation` about its own model. Without a learner, the owner's node evaluates in a
process that takes no steps, within the same share of its time.

The owner also waits while the models write sample answers at the end. The base only has to show how
it begins, and gets a share of the run's time. A trained model's answers are what the owner judges,
so it gets a larger share. Either time sets a number of tokens, because a deadline could pass while
long prompts are still read.
"""

import enum
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

TIME_SHARE = 0.04
"""The share of a learner's time that evaluations may take, so each is followed by 24 times its
duration of training."""
REWARD_PERIOD_S = 2400.0
"""An RL run's sample cannot shrink, so its curve gets the time for one point this often.
That makes twelve in a night."""
REWARD_SHARE_MAX = 0.4
"""The largest share of the time for those points. It suffices for a 4B model on an 8 GB card."""
FORWARD_SHARE = 0.5
"""The cost of evaluating a token, relative to training on it. Without an adapter it is a third."""
CHILD_START_S = 10.0
"""The time that a forecast allows an evaluation process for loading the model."""

CURVE_POINTS = 20
"""The curve's sample is sized for this many points, which is as many as early stopping counts."""
CURVE_EXAMPLES = 8
"""A curve has fewer points rather than fewer examples than this."""
CURVE_POINTS_MIN = 6
"""A curve has fewer examples rather than fewer points than this, so a short run has one too."""
PAUSE_S_MAX = 60.0
"""The curve's sample pauses a learner for at most this long, since merges and checks wait."""
RESULT_S_MAX = 1200.0
"""A result's sample grows only until a model takes this long, which covers 256 chats of 4 s."""
RESULT_EXAMPLES_MIN = 16
"""A result uses at least this many examples if the run has them, however long that takes."""
RESULT_SHARE = 1 / 8
"""The share of a run's time that each model of the result may take.

An hour allows 450 s, which covers 100 chats of 8,000 tokens on a machine that trains 900 tokens a
second.
"""
UNATTENDED_RUN_S = 3600.0
"""Somebody is waiting for a shorter run, so the result's share of it is smaller in proportion.

A run of unknown length is taken to be this long.
"""
OWN_RESULT_S_MIN = 20.0
OWN_RESULT_S_MAX = 200.0
"""The time for each model of a member's result on its own data. The least covers a small file of
short rows, and the most 50 chats of 4 s. The owner waits for the slowest member."""
STANDARD_SAMPLE = 1.0
SAMPLE_SHARE_MIN = 1 / 16
"""The smallest part of the standard sample: about 200 tokens, or four short chats.

The loss on fewer tokens says too little about the rest.
"""

POINT_PERIOD_S = 60.0
POINT_PROGRESS = 0.1
"""A point is due after `POINT_PERIOD_S`, or once this share of the run has been merged."""
LOCAL_PERIOD_S = 120.0
"""A member's own evaluation is due after this long, even if it has taken only a few steps."""

CHECK_PERIOD_MIN_S = 30.0
CHECK_SHARE = 0.1
"""An owner's node without a learner checks a member's work repeatedly while it trains alone.

These constants limit how often: by a shortest period, and by the share of the time for checks.
"""

ANSWERS_SHARE = 0.01
ANSWERS_S_MIN = 3.0
"""Even the shortest run waits this long for the base, in which a fast one writes whole answers."""
TRAINED_ANSWERS_SHARE = 0.05
TRAINED_ANSWERS_S_MIN = 8.0
"""In this time, one core writes about 70 tokens of each answer of a 135M model."""
ANSWERS_S_MAX = 45.0
"""The deadline for all answers of one model, however few tokens they have by then."""
ANSWER_TOKENS_MIN = 16
"""The least room for an answer, enough to show that a model chats instead of giving a label."""


class Job(enum.Enum):
    """The kinds of evaluation, the most urgent first."""

    CHECK = "check"
    """The check of unwitnessed work, which holds up merges."""
    FINAL = "final"
    PREPARATION = "preparation"
    """A piece of the base's part of the final result, for a learner that has nothing else to do."""
    BASE = "base"
    CURVE = "curve"


class Decision(NamedTuple):
    """Which evaluation to run now, why, and on what sample."""

    job: Job | None
    """None if nothing is to be evaluated now."""
    reason: str
    sample_share: float = STANDARD_SAMPLE


class EvaluationTimes(NamedTuple):
    """The expected time that the owner's learner spends on held-out losses."""

    during_s: float
    """The pauses in training, for the base and the curve."""
    after_s: float
    """The time after the last step, if the final model is the best one."""


@dataclass(frozen=True, slots=True)
class HeldOutSize:
    """The numbers of examples in the standard sample, and in all held-out data."""

    num_standard: int
    num_examples: int
    can_cut: bool = False
    """Whether a part of the standard sample may end within an example, as in plain text."""

    @property
    def whole_share(self) -> float:
        """The sample with all examples."""
        return self.num_examples / self.num_standard

    @property
    def least_result_share(self) -> float:
        """The smallest sample on which a result may rest."""
        return self.rounded(max(STANDARD_SAMPLE, RESULT_EXAMPLES_MIN / self.num_standard))

    def count(self, sample_share: float) -> int:
        """Returns the number of examples in a sample, which is at least one."""
        return max(1, round(min(self.num_examples, sample_share * self.num_standard)))

    def rounded(self, sample_share: float) -> float:
        """Returns the nearest sample that exists."""
        if self.can_cut and sample_share < STANDARD_SAMPLE:
            return sample_share
        return self.count(sample_share) / self.num_standard


UNKNOWN_SIZE = HeldOutSize(1, 1, can_cut=True)
"""Stands for held-out data of which only the standard sample and its parts can be evaluated."""


@dataclass(frozen=True, slots=True)
class Costs:
    """The time that a process has spent on evaluation, and that it would need for more."""

    elapsed_s: float
    """The time since the learner's first step, from which the budget follows."""
    spent_s: float
    standard_sample_s: float
    """The expected time of an evaluation on the standard sample.

    It is 0 if the time is unknown, or if no learner has to stop for the evaluation. Such an
    evaluation is charged to the budget afterwards.
    """

    @property
    def reward_share(self) -> float:
        """The share of the time that evaluations may take in an RL run."""
        return min(max(TIME_SHARE, self.standard_sample_s / REWARD_PERIOD_S), REWARD_SHARE_MAX)

    def affords(self, sample_share: float = 0.0, time_share: float = TIME_SHARE) -> bool:
        """Returns whether the evaluations so far, and one on this sample, keep to `time_share`."""
        needed_s = self.spent_s + sample_share * self.standard_sample_s
        return self.elapsed_s > 0 and needed_s <= time_share * self.elapsed_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What the owner's node knows when it decides."""

    costs: Costs | None
    """None while evaluations have to wait for the learner."""
    is_reward: bool = False
    """Whether the score is an RL run's held-out reward."""
    is_check_waiting: bool = False
    lacks_result: bool = False
    """Whether the run has finished, and its final model has yet to be evaluated."""
    may_prepare: bool = False
    """Whether the learner waits for the start or the end, and the result is not prepared."""
    prepared_share: float = 0.0
    """The sample of the base that the learner has prepared, and so can repeat at no cost."""
    is_training: bool = True
    has_new_model: bool = True
    """Whether the peer holds a whole merged model that has not been evaluated."""
    is_rolled_back: bool = False
    """Whether the owner has ordered a rollback since the last point."""
    sample_share: float | None = STANDARD_SAMPLE
    """The curve's sample, or None unless the run is known to have time for a curve."""
    lacks_base: bool = False
    """Whether the base awaits its first evaluation. A failed one is retried with the next model."""
    last_point_at: float = 0.0
    progress: float = 0.0
    """The share of the run that has been merged since the last point."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalFacts:
    """What a member knows when it decides about its own model."""

    costs: Costs
    lacks_base: bool = False
    """Whether nobody else can evaluate the base, because the member has its own data."""
    has_stepped_enough: bool = False
    last_point_at: float = 0.0


class TimeAccount:
    """Adds up the time of a learner's steps and evaluations.

    The steps predict the time of the first evaluation, and each evaluation predicts the next one's.
    """

    def __init__(self) -> None:
        self.sample_tokens = 0
        """The size of the standard sample, with tokens counted in the same way as a step's."""
        self._began_at = math.inf
        """When the budget began to grow. Until then it is infinite, so that no time has elapsed."""
        self._trained_s = 0.0
        self._trained_tokens = 0
        self._spent_s = 0.0
        self._standard_sample_s: float | None = None
        self._timed_share = 0.0
        """The sample from whose time `_standard_sample_s` follows."""

    def begin(self, now: float) -> None:
        """Lets the budget grow from now on, as the first step does."""
        self._began_at = min(self._began_at, now)

    def add_steps(self, now: float, seconds: float, tokens: int) -> None:
        """Counts steps that have just ended."""
        self.begin(now - seconds)
        self._trained_s += seconds
        self._trained_tokens += tokens

    def charge(self, seconds: float, sample_share: float | None) -> None:
        """Charges a pause in training to the budget. The time before the first step is free.

        A pause for generating answers, or for a failed evaluation, has no `sample_share` and so
        predicts nothing.
        """
        if math.isfinite(self._began_at):
            self._spent_s += seconds
        # The few examples of a check may be untypical of the curve's larger sample.
        is_less_telling = sample_share == STANDARD_SAMPLE and self._timed_share > STANDARD_SAMPLE
        if sample_share is not None and not is_less_telling:
            self._timed_share = sample_share
            self._standard_sample_s = seconds / sample_share

    @contextmanager
    def uncharged(self) -> Iterator[None]:
        """Takes back what is charged during the block. The speed that it has shown is kept."""
        spent_s = self._spent_s
        try:
            yield
        finally:
            self._spent_s = spent_s

    def costs(self, now: float) -> Costs:
        """Returns the time used so far, and the expected time of the next evaluation."""
        standard_sample_s = self._standard_sample_s
        if standard_sample_s is None:
            token_s = self._trained_s / max(1, self._trained_tokens)
            standard_sample_s = FORWARD_SHARE * self.sample_tokens * token_s
        return Costs(max(0.0, now - self._began_at), self._spent_s, standard_sample_s)


def next_evaluation(facts: Facts, now: float) -> Decision:
    """Returns what the owner's node evaluates now. An idle learner needs no budget."""
    if facts.costs is None:
        return Decision(None, "evaluations wait for this machine's learner")
    if facts.is_check_waiting:
        return Decision(Job.CHECK, "unwitnessed work waits for its check")
    if facts.lacks_result:
        return Decision(Job.FINAL, "the run has ended")
    share = facts.sample_share
    if facts.lacks_base and facts.is_training and share and share <= facts.prepared_share:
        return Decision(Job.BASE, "the base has been prepared", share)
    if facts.may_prepare:
        return Decision(Job.PREPARATION, "the learner is idle, so it prepares the final result")
    return _next_on_curve(facts, facts.costs, now)


def next_local_evaluation(facts: LocalFacts, now: float) -> Decision:
    """Returns whether a member evaluates its own model now.

    A member uses the standard sample, so that the members' losses can be compared. It gets only
    time that is already left over, so it never delays the curve, which picks the best model.
    """
    if facts.lacks_base:
        return Decision(Job.BASE, "nobody else can evaluate the base on this member's data")
    if not facts.has_stepped_enough and now < facts.last_point_at + LOCAL_PERIOD_S:
        return Decision(None, "the last evaluation is recent")
    if not facts.costs.affords(STANDARD_SAMPLE):
        return Decision(None, "the next evaluation waits for its share of the training time")
    return Decision(Job.CURVE, "the model has changed")


def curve_share(run_s: float, standard_sample_s: float, held_out: HeldOutSize) -> float:
    """Returns the sample for the curve of a run of this length."""
    if not standard_sample_s:
        return STANDARD_SAMPLE
    budget = TIME_SHARE * run_s / standard_sample_s  # in standard samples
    wanted = max(budget / CURVE_POINTS, CURVE_EXAMPLES / held_out.num_standard)
    limit = min(budget / CURVE_POINTS_MIN, PAUSE_S_MAX / standard_sample_s)
    return held_out.rounded(max(SAMPLE_SHARE_MIN, min(wanted, limit)))


def result_share(
    run_s: float, standard_sample_s: float, held_out: HeldOutSize, is_awaited: bool = True
) -> float:
    """Returns the sample for the final result of a run of this length.

    Nobody awaits the result of a run that ends before its deadline, however short it is.
    """
    if not standard_sample_s:
        return held_out.least_result_share
    patience = min(1.0, run_s / UNATTENDED_RUN_S) if is_awaited else 1.0
    budget_s = min(RESULT_S_MAX, RESULT_SHARE * run_s * patience)
    return max(held_out.least_result_share, held_out.rounded(budget_s / standard_sample_s))


def own_result_budget_s(run_s: float) -> float:
    """Returns the time for each model of a member's result on its own data."""
    return min(OWN_RESULT_S_MAX, max(OWN_RESULT_S_MIN, TIME_SHARE * run_s))


def own_result_share(costs: Costs, held_out: HeldOutSize) -> float:
    """Returns the sample for a member's result on its own data."""
    if not costs.standard_sample_s:
        return held_out.least_result_share
    budget_s = own_result_budget_s(costs.elapsed_s)
    return max(held_out.least_result_share, held_out.rounded(budget_s / costs.standard_sample_s))


def forecast_evaluations(
    run_s: float, standard_sample_s: float, held_out: HeldOutSize, waits_for_members: bool = False
) -> EvaluationTimes:
    """Forecasts the time for the curve and the result of a run that trains for `run_s`."""
    point_s = standard_sample_s * curve_share(run_s, standard_sample_s, held_out)
    result_s = max(point_s, standard_sample_s * result_share(run_s, standard_sample_s, held_out))
    num_points = expected_points(run_s, point_s)
    # A learner that waits begins with the standard sample, however soon the others are ready.
    early_base_s = max(point_s, standard_sample_s) if waits_for_members else point_s
    # The base and the final model are each evaluated once on every example of the result.
    return EvaluationTimes(
        during_s=early_base_s + num_points * point_s, after_s=2 * result_s - early_base_s
    )


def expected_points(run_s: float, evaluation_s: float) -> int:
    """Forecasts the points of the curve between the base and the final model."""
    num_due = math.ceil(max(1 / POINT_PROGRESS, run_s / POINT_PERIOD_S))
    num_paid = math.ceil(TIME_SHARE * run_s / evaluation_s) if evaluation_s else math.inf
    # The last point that is due is the final model, and the first that is paid for is the base.
    return int(max(0, min(num_due, num_paid) - 1))


def check_period_s(check_s: float) -> float:
    """Returns the time between checks of unwitnessed work that still grows."""
    return max(CHECK_PERIOD_MIN_S, check_s / CHECK_SHARE)


def answers_budget_s(run_s: float) -> float:
    """Returns the time for which the base may write, after a run of this length."""
    return min(ANSWERS_S_MAX, max(ANSWERS_S_MIN, ANSWERS_SHARE * run_s))


def trained_answers_budget_s(run_s: float) -> float:
    """Returns the time for which a trained model may write, after a run of this length."""
    return min(ANSWERS_S_MAX, max(TRAINED_ANSWERS_S_MIN, TRAINED_ANSWERS_SHARE * run_s))


def affordable_tokens(num_wanted: int, budget_s: float, token_s: float) -> int:
    """Returns the most tokens of an answer that grows by one token in `token_s`."""
    if num_wanted * token_s <= budget_s:
        return num_wanted
    return min(num_wanted, max(ANSWER_TOKENS_MIN, int(budget_s / token_s)))


def _next_on_curve(facts: Facts, costs: Costs, now: float) -> Decision:
    """Returns whether the base or a further point of the curve is due and paid for."""
    if facts.sample_share is None:
        return Decision(None, "the run is not known to have time for a curve")
    if facts.is_rolled_back and facts.has_new_model:
        return Decision(Job.CURVE, "the owner has ordered a rollback", facts.sample_share)
    if not costs.affords(time_share=costs.reward_share if facts.is_reward else TIME_SHARE):
        return Decision(None, "the next evaluation waits for its share of the training time")
    if facts.lacks_base and facts.is_training:
        return Decision(Job.BASE, "the base has not been evaluated", facts.sample_share)
    if not facts.has_new_model:
        return Decision(None, "there is no new merged model")
    if facts.progress < POINT_PROGRESS and now < facts.last_point_at + POINT_PERIOD_S:
        return Decision(None, "the last evaluation is recent")
    return Decision(Job.CURVE, "the model has changed", facts.sample_share)
