"""Decides which evaluation comes next, and on how many of the held-out examples.

A learner stops training while it evaluates, so the budget for its evaluations is a share of the
time since its first step. An evaluation that can wait starts only once the budget covers it, so the
share is kept whenever the run ends. Only a long run with a known end borrows from its later budget,
so that a large sample does not delay its first results.

Evaluations measure the base model before training, the points of the merged model's loss curve, and
the final model. They also check unwitnessed work before the node accepts it.

A sample is always the first of the held-out examples. Checks and members use the task's standard
sample, which costs a few steps and is the same in every release. Any other sample is given as a
`sample_share` of that one, which may be above 1. `curve_share` and `result_share` choose it.

The bootstrap peer asks `next_evaluation` about the merged model, and each member asks
`next_local_evaluation` about its own model. The bootstrap peer has no learner. It borrows that of
the owner's node, or else evaluates in a child process.
"""

import enum
import math
from dataclasses import dataclass, replace
from typing import NamedTuple

SHORT_RUN_S = 420.0
LONG_RUN_S = 600.0
"""Between these two lengths of a run, the share falls gradually, as the length is an estimate."""
EARLY_S = 300.0
"""For this long, evaluating the base may take a short run's share of the time.

A long run has made up for that after ten minutes.
"""
SHORT_RUN_SHARE = 0.08
LONG_RUN_SHARE = 0.04
"""Evaluation should cost under 10 % of a short run and under 5 % of a long one.

We plan for four fifths of that, to leave a margin for an evaluation that takes longer than the
last.
"""
BORROWING_RUN_S = 2 * LONG_RUN_S
"""A run must be expected to last this long to borrow, since early estimates are often too high."""
BORROWED_EVALUATIONS = 3
"""A run borrows for the base and two points."""
FORWARD_SHARE = 0.5
"""The cost of evaluating a token, relative to training on it. Without an adapter it is a third."""
CHILD_START_S = 10.0
"""The time that a forecast allows a child process for loading the model."""

PLANNED_EVALUATIONS = 8
"""The sample is sized for this many evaluations.

If the run is a third shorter than expected, that still leaves the base and four points.
"""
AMPLE_EVALUATIONS = 20
"""A curve with enough examples for a result gets more of them only if this many evaluations remain.

That is as many as early stopping can count.
"""
PAUSE_S_MAX = 60.0
"""A sample grows only until it pauses a learner this long, since merges and checks wait for it."""
CHILD_POINT_S_MAX = 4 * PAUSE_S_MAX
"""A child gives up a sample that has grown for a faster learner, if it needs longer than this."""
RESULT_S_MAX = 1200.0
"""A result's sample grows only until a model takes this long, which covers 256 chats of 4 s."""
RESULT_EXAMPLES_MIN = 16
"""A result uses at least this many examples if the run has them, however long that takes."""
RESULT_SHARE_MIN = 0.01
RESULT_SHARE_MAX = 1 / 8
UNATTENDED_RUN_S = 3600.0
"""Each model of the result may take a share of the run's time, which grows up to this length.

Somebody is waiting for a short run. An hour allows 450 s, which covers 100 chats of 8,000 tokens
on a machine that trains 900 tokens a second.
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
SAMPLE_SHARE_MAX = 7 / 8
"""A curve with this much of a result's sample gets all of it, so that the result can reuse it."""
EARLY_SAMPLE_MAX = 2.0
"""While the run waits for members, the base is evaluated for the result on at most this sample.

The others may start meanwhile. Their first merge then waits for as long as a few steps take.
"""
CORRECTION_RATIO = 1.5
"""The base is evaluated again if its time shows that the sample's size is off by this factor."""
GROWTH_RATIO = 4.0
"""A curve begins anew once the run can afford a sample this much larger, as after an extension."""
LAST_GROWTH_RATIO = 2.0
"""This is enough for the step that takes a run without an end to its largest sample."""

POINT_PERIOD_S = 60.0
POINT_PROGRESS = 0.1
"""A point is due after `POINT_PERIOD_S`, or once this share of the run has been merged."""
LOCAL_PERIOD_S = 120.0
"""A member's own evaluation is due after this long, even if it has taken only a few steps."""

CHECK_PERIOD_MIN_S = 30.0
CHECK_SHARE_OF_LEARNER = LONG_RUN_SHARE / 2
CHECK_SHARE_OF_CHILD = 0.1
"""The bootstrap peer checks a member's work repeatedly while that member trains alone.

These three constants limit how often: by a shortest period, and by the share of the time that
checks may take in a learner or in a child process.
"""


class Job(enum.Enum):
    """The kinds of evaluation, the most urgent first."""

    CHECK = "check"
    """The check of unwitnessed work, which holds up merges."""
    FINAL = "final"
    BASE = "base"
    CURVE = "curve"
    PREPARATION = "preparation"
    """The base's part of the final result, computed by a learner that has nothing else to do."""

    @property
    def is_urgent(self) -> bool:
        """Whether the job runs regardless of the budget."""
        return self in (Job.CHECK, Job.FINAL)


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
    """The time that a learner or child has spent on evaluation, and that it would need for more."""

    elapsed_s: float
    """The time since the learner's first step, from which the budget follows."""
    spent_s: float
    standard_sample_s: float
    """The expected time of an evaluation on the standard sample.

    It is 0 if the time is unknown, or if no learner has to stop for the evaluation. Such an
    evaluation is charged to the budget afterwards.
    """

    def affords(self, sample_share: float, share_of_time: float = LONG_RUN_SHARE) -> bool:
        """Returns whether one more evaluation keeps the total within this share of the time."""
        needed_s = self.spent_s + sample_share * self.standard_sample_s
        return self.elapsed_s > 0 and needed_s <= share_of_time * self.elapsed_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What the bootstrap peer knows when it decides."""

    costs: Costs | None
    """None while the learner that will evaluate is starting."""
    held_out: HeldOutSize = UNKNOWN_SIZE
    child_sample_s: float = 0.0
    """The time of the standard sample in a child that has loaded the model.

    It is 0 if the time is unknown, or if a learner evaluates.
    """
    result_share: float = STANDARD_SAMPLE
    """The sample of the final result. It matters only once the run has ended."""
    is_check_waiting: bool = False
    lacks_result: bool = False
    """Whether the run has finished, and its final model has yet to be evaluated."""
    may_prepare: bool = False
    """Whether the learner waits for the start or the end, and the result is not prepared."""
    is_training: bool = True
    has_new_model: bool = True
    """Whether the peer holds a whole merged model that has not been evaluated."""
    is_rolled_back: bool = False
    """Whether the owner has ordered a rollback since the last point."""
    left_s: float | None = math.inf
    """The expected time until the run ends; None until the members' speeds are known."""
    sample_share: float = STANDARD_SAMPLE
    """The sample that the evaluations so far have used."""
    has_base: bool = False
    may_correct_sample: bool = True
    """Whether the sample's size is still a guess, which may be corrected before the first point."""
    has_base_failed: bool = False
    """Whether evaluating the base has failed. It is then evaluated together with the next model."""
    has_curve: bool = False
    last_point_at: float = 0.0
    progress: float = 0.0
    """The share of the run that has been merged since the last point."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalFacts:
    """What a member knows when it decides about its own model."""

    costs: Costs
    held_out: HeldOutSize = UNKNOWN_SIZE
    lacks_base: bool = False
    """Whether nobody else can evaluate the base, because the member has its own data."""
    is_lent: bool = False
    """Whether this member's learner also evaluates for the bootstrap peer."""
    has_stepped_enough: bool = False
    last_point_at: float = 0.0


class TimeAccount:
    """Adds up the time of a learner's steps and evaluations.

    The steps predict the time of the first evaluation, and each evaluation predicts the next one's.
    """

    def __init__(self) -> None:
        self.sample_tokens = 0
        """The size of the standard sample, with tokens counted in the same way as a step's."""
        self._first_step_at = math.inf
        """When the first step began. Until then it is infinite, so that no time has elapsed."""
        self._trained_s = 0.0
        self._trained_tokens = 0
        self._spent_s = 0.0
        self._standard_sample_s: float | None = None
        self._timed_share = 0.0
        """The sample from whose time `_standard_sample_s` follows."""

    def add_steps(self, now: float, seconds: float, tokens: int) -> None:
        """Counts steps that have just ended."""
        self._first_step_at = min(self._first_step_at, now - seconds)
        self._trained_s += seconds
        self._trained_tokens += tokens

    def charge(self, seconds: float, sample_share: float | None) -> None:
        """Charges a pause in training to the budget.

        A pause for generating answers, or for a failed evaluation, has no `sample_share` and so
        predicts nothing.
        """
        self._spent_s += seconds
        # The few examples of a check may be untypical of the curve's larger sample.
        is_less_telling = sample_share == STANDARD_SAMPLE and self._timed_share > STANDARD_SAMPLE
        if sample_share is not None and not is_less_telling:
            self._timed_share = sample_share
            self._standard_sample_s = seconds / sample_share

    def costs(self, now: float) -> Costs:
        """Returns the time used so far, and the expected time of the next evaluation."""
        standard_sample_s = self._standard_sample_s
        if standard_sample_s is None:
            token_s = self._trained_s / max(1, self._trained_tokens)
            standard_sample_s = FORWARD_SHARE * self.sample_tokens * token_s
        return Costs(max(0.0, now - self._first_step_at), self._spent_s, standard_sample_s)


def next_evaluation(facts: Facts, now: float) -> Decision:
    """Returns what the bootstrap peer evaluates now.

    In order of priority, that is a check of unwitnessed work, the final model, the base, or a point
    of the curve. An idle learner loses no training, and so needs no budget.
    """
    if facts.is_check_waiting:
        return Decision(Job.CHECK, "unwitnessed work waits for its check")
    is_too_large = is_too_large_for_child(facts.sample_share, facts.child_sample_s)
    if facts.lacks_result:
        # This share is only for the curve's last point, which must match the earlier ones.
        continues_curve = facts.has_curve and not is_too_large
        last_point = facts.sample_share if continues_curve else facts.result_share
        return Decision(Job.FINAL, "the run has ended", last_point)
    if facts.costs is None:
        return Decision(None, "this machine's learner is starting")
    if facts.may_prepare:
        return Decision(Job.PREPARATION, "the learner is idle, so it prepares the final result")
    if is_too_large:
        return _smaller_curve(facts, facts.costs, now)
    if facts.is_rolled_back and facts.has_new_model:
        return Decision(Job.CURVE, "the owner has ordered a rollback", facts.sample_share)
    wanted = _wanted_evaluation(facts, facts.costs, now)
    if wanted.job and not _is_paid_for(wanted, facts, facts.costs):
        return Decision(None, "the next evaluation waits for its share of the training time")
    return wanted


def is_missized(sample_share: float, facts: Facts) -> bool:
    """Returns whether the time that the base has just taken on this sample calls for another."""
    if facts.costs is None or facts.has_curve:
        return False
    with_base = replace(facts, has_base=True, sample_share=sample_share)
    return _sample_share(with_base, facts.costs) != sample_share


def next_local_evaluation(facts: LocalFacts, now: float) -> Decision:
    """Returns whether a member evaluates its own model now.

    A member uses the standard sample, so that the members' losses can be compared. It takes no
    more than a long run's share of the time.
    """
    if facts.lacks_base:
        return Decision(Job.BASE, "nobody else can evaluate the base on this member's data")
    if not facts.has_stepped_enough and now < facts.last_point_at + LOCAL_PERIOD_S:
        return Decision(None, "the last evaluation is recent")
    # A lent learner reserves time for the bootstrap peer's curve, which picks the best model.
    largest_point = curve_share(math.inf, facts.costs.standard_sample_s, facts.held_out)
    reserved = largest_point if facts.is_lent else 0.0
    if not facts.costs.affords(STANDARD_SAMPLE + reserved):
        return Decision(None, "the next evaluation waits for its share of the training time")
    return Decision(Job.CURVE, "the model has changed")


def time_share(run_s: float) -> float:
    """Returns the share of the time that evaluations may take in a run of this length."""
    # The shortness is 1 up to `SHORT_RUN_S`, and falls to 0 at `LONG_RUN_S`.
    shortness = min(1.0, max(0.0, (LONG_RUN_S - run_s) / (LONG_RUN_S - SHORT_RUN_S)))
    return LONG_RUN_SHARE + shortness * (SHORT_RUN_SHARE - LONG_RUN_SHARE)


def curve_share(run_s: float, standard_sample_s: float, held_out: HeldOutSize) -> float:
    """Returns the sample for the curve of a run of this length.

    The budget goes first to a few points, then to enough examples, then to more points, and then to
    more examples.
    """
    if not standard_sample_s:
        return STANDARD_SAMPLE
    budget = time_share(run_s) * run_s / standard_sample_s  # in standard samples
    share = max(
        SAMPLE_SHARE_MIN,
        _up_to(held_out.least_result_share, budget / PLANNED_EVALUATIONS),
        _up_to(held_out.whole_share, budget / AMPLE_EVALUATIONS),
    )
    return held_out.rounded(min(share, longest_pause_share(standard_sample_s)))


def result_share(run_s: float, standard_sample_s: float, held_out: HeldOutSize) -> float:
    """Returns the sample for the final result of a run of this length."""
    if not standard_sample_s:
        return held_out.least_result_share
    share_of_time = max(RESULT_SHARE_MIN, RESULT_SHARE_MAX * min(1.0, run_s / UNATTENDED_RUN_S))
    affordable = held_out.rounded(min(RESULT_S_MAX, share_of_time * run_s) / standard_sample_s)
    return max(held_out.least_result_share, affordable)


def own_result_share(costs: Costs, held_out: HeldOutSize) -> float:
    """Returns the sample for a member's result on its own data."""
    if not costs.standard_sample_s:
        return held_out.least_result_share
    budget_s = min(OWN_RESULT_S_MAX, max(OWN_RESULT_S_MIN, LONG_RUN_SHARE * costs.elapsed_s))
    return max(held_out.least_result_share, held_out.rounded(budget_s / costs.standard_sample_s))


def is_too_large_for_child(sample_share: float, child_sample_s: float) -> bool:
    """Returns whether a child is too slow to continue a curve on this sample."""
    return sample_share > STANDARD_SAMPLE and sample_share * child_sample_s > CHILD_POINT_S_MAX


def longest_pause_share(standard_sample_s: float) -> float:
    """Returns the largest sample that may be evaluated before the run has finished."""
    return max(STANDARD_SAMPLE, PAUSE_S_MAX / standard_sample_s if standard_sample_s else 0.0)


def forecast_evaluations(
    run_s: float, standard_sample_s: float, held_out: HeldOutSize, waits_for_members: bool = False
) -> EvaluationTimes:
    """Forecasts the time for the curve and the result of a run that trains for `run_s`."""
    point_s = standard_sample_s * curve_share(run_s, standard_sample_s, held_out)
    result_s = max(point_s, standard_sample_s * result_share(run_s, standard_sample_s, held_out))
    num_points = expected_points(run_s, point_s)
    early_base_s = point_s if num_points else 0.0
    if waits_for_members and held_out.least_result_share <= EARLY_SAMPLE_MAX:
        early_base_s = max(early_base_s, standard_sample_s * held_out.least_result_share)
    # The base and the final model are each evaluated once on every example of the result.
    return EvaluationTimes(
        during_s=early_base_s + num_points * point_s, after_s=2 * result_s - early_base_s
    )


def expected_points(run_s: float, evaluation_s: float) -> int:
    """Forecasts the points of the curve between the base and the final model."""
    num_due = math.ceil(max(1 / POINT_PROGRESS, run_s / POINT_PERIOD_S))
    num_paid = round(time_share(run_s) * run_s / evaluation_s) if evaluation_s else math.inf
    # The last point that is due is the final model. The budget pays for that and for the base too.
    return int(max(0, min(num_due - 1, num_paid - 2)))


def learner_check_period_s(check_s: float) -> float:
    """Returns the time between checks of unwitnessed work that the owner's learner can afford."""
    return check_s / CHECK_SHARE_OF_LEARNER


def check_period_s(check_s: float, learner_period_s: float) -> float:
    """Returns the time between the bootstrap peer's checks of unwitnessed work that still grows.

    `learner_period_s` is 0 unless a learner does the evaluating.
    """
    return max(CHECK_PERIOD_MIN_S, learner_period_s or check_s / CHECK_SHARE_OF_CHILD)


def _up_to(limit: float, sample_share: float) -> float:
    """Returns the sample, or the limit if the sample is above it or nearly reaches it."""
    return limit if sample_share >= SAMPLE_SHARE_MAX * limit else sample_share


def _smaller_curve(facts: Facts, costs: Costs, now: float) -> Decision:
    """Begins a curve that the child can keep up, unless the learner may soon be back.

    The child waits for as long as one point would have taken it, so a short pause keeps the curve.
    """
    if costs.elapsed_s < facts.sample_share * facts.child_sample_s:
        return Decision(None, "the curve's sample takes too long without this machine's learner")
    if not facts.has_new_model:
        return Decision(None, "there is no new merged model")
    if now < facts.last_point_at + POINT_PERIOD_S:
        return Decision(None, "the last evaluation is recent")
    sample_share = facts.held_out.rounded(longest_pause_share(facts.child_sample_s))
    return Decision(Job.CURVE, "the child process needs a smaller sample", sample_share)


def _wanted_evaluation(facts: Facts, costs: Costs, now: float) -> Decision:
    """Returns the evaluation that is due, whether or not the budget covers it."""
    sample_share = _sample_share(facts, costs)
    if facts.is_training and not facts.has_base_failed:
        if not facts.has_base:
            return Decision(Job.BASE, "the base has not been evaluated", sample_share)
        if sample_share != facts.sample_share:
            return Decision(Job.BASE, "the run's length calls for another sample", sample_share)
    if not facts.has_new_model:
        return Decision(None, "there is no new merged model")
    if facts.progress < POINT_PROGRESS and now < facts.last_point_at + POINT_PERIOD_S:
        return Decision(None, "the last evaluation is recent")
    return Decision(Job.CURVE, "the model has changed", sample_share)


def _is_paid_for(wanted: Decision, facts: Facts, costs: Costs) -> bool:
    """Returns whether the budget covers the wanted evaluation."""
    run_s = math.inf if facts.left_s is None else costs.elapsed_s + facts.left_s
    is_early_base = wanted.job is Job.BASE and costs.elapsed_s < EARLY_S
    share_of_time = SHORT_RUN_SHARE if is_early_base else time_share(run_s)
    due_s = costs.spent_s - _borrowed_s(wanted.sample_share, run_s, costs)
    return replace(costs, spent_s=due_s).affords(wanted.sample_share, share_of_time)


def _borrowed_s(sample_share: float, run_s: float, costs: Costs) -> float:
    """Returns how far the next evaluation may overdraw the budget, which falls to 0 at the end.

    The loan covers what the first evaluations cost beyond the standard sample.
    """
    if not BORROWING_RUN_S <= run_s < math.inf:
        return 0.0
    extra_s = max(0.0, sample_share - STANDARD_SAMPLE) * costs.standard_sample_s
    # A curve with few points must not spend most of them at its start.
    each_s = min(extra_s, LONG_RUN_SHARE * run_s / AMPLE_EVALUATIONS)
    loan_s = BORROWED_EVALUATIONS * each_s * (1 - costs.elapsed_s / run_s)
    # The base still waits until a standard sample is paid for, while the speeds settle.
    return min(loan_s, costs.spent_s + extra_s)


def _sample_share(facts: Facts, costs: Costs) -> float:
    """Returns the sample for the next evaluation.

    It rarely changes, because only losses on the same sample can be compared.
    """
    present = facts.sample_share
    standard_sample_s = costs.standard_sample_s or facts.child_sample_s
    if facts.left_s is None or not standard_sample_s:
        return present
    has_end = math.isfinite(facts.left_s)
    run_s = costs.elapsed_s + facts.left_s if has_end else max(LONG_RUN_S, costs.elapsed_s)
    affordable = curve_share(run_s, standard_sample_s, facts.held_out)
    if not has_end:
        affordable = max(affordable, STANDARD_SAMPLE)
    if not costs.standard_sample_s:  # A child loads the model each time, so less would save little.
        affordable = max(affordable, min(present, STANDARD_SAMPLE))
    if facts.has_curve:
        # A new curve has only the time that is left.
        largest = curve_share(facts.left_s, standard_sample_s, facts.held_out)
        affordable = min(affordable, largest)
        ratio = LAST_GROWTH_RATIO if not has_end and affordable == largest else GROWTH_RATIO
        return affordable if affordable >= ratio * present else present
    if not facts.has_base:
        return affordable
    is_off = max(affordable / present, present / affordable) >= CORRECTION_RATIO
    return affordable if is_off and facts.may_correct_sample else present
