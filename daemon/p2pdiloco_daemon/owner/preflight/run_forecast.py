"""Forecasts a run from the timings of the check, for members that are like this machine."""

from typing import NamedTuple

from p2pdiloco.learn.layout import usual_prefix
from p2pdiloco.planning.answers import (
    ANSWERS_S_MAX,
    affordable_tokens,
    answers_budget_s,
    trained_answers_budget_s,
)
from p2pdiloco.planning.duration import Work, forecast_duration
from p2pdiloco.planning.evaluation import FORWARD_SHARE, UNKNOWN_SIZE
from p2pdiloco.planning.link_budget import DENSITY_MAX
from p2pdiloco.planning.merge_work import MergeWork
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.preflight.first_step import FirstStep
from p2pdiloco_daemon.owner.preflight.forecast import (
    UPLINKS_MBIT,
    Group,
    MergeCost,
    forecast,
    least_uplink_mbit,
)
from p2pdiloco_daemon.owner.preflight.report import DataFacts
from p2pdiloco_daemon.owner.preflight.time_report import TimeForecast
from p2pdiloco_daemon.owner.preflight.work_forecast import WorkForecast
from p2pdiloco_daemon.system.sensors import usable_cores
from p2pdiloco_daemon.training.learner.answers import TIMED_TOKENS, sample_prompts


class RunForecast(NamedTuple):
    merges: list[MergeCost]
    """The merges of the expected group, on each of `UPLINKS_MBIT`."""
    work: WorkForecast
    time: TimeForecast | None
    """None if the run's duration does not follow from the time of a step."""


def forecast_run(
    task: Task,
    data: DataFacts | None,
    step: FirstStep,
    *,
    load_s: float,
    num_members: int,
    elapsed_s: float,
) -> RunForecast:
    """Forecasts the run's merges, parts and duration, alone and with `num_members`."""
    spec = task.spec
    step_tokens = _step_tokens(spec, data)
    group = Group(
        step_tokens=step_tokens,
        step_s=step.facts.step_s,
        overhead_s=step.facts.overhead_s,
        shares_cores=(step.facts.num_threads or 0) >= usable_cores(),
    )
    merges = [forecast(spec, group.of(num_members, mbit)).cost for mbit in UPLINKS_MBIT]
    if not (spec.end_tokens and data) or spec.traits.rolls_out:
        return RunForecast(merges, WorkForecast.of_loading(load_s), None)
    evaluates = spec.traits.has_held_out and spec.data.source != "own"
    targets_per_token = data.num_targets / data.num_tokens

    def work_with(size: int) -> Work:
        expected = forecast(spec, group.of(size))
        pace = expected.pace
        target_s = FORWARD_SHARE * pace.step_s / step_tokens
        reading_s = target_s * targets_per_token
        return Work(
            elapsed_s=elapsed_s,
            load_s=load_s,
            warm_up_s=step.warm_up_s,
            steps_s=pace.run_s,
            period_s=expected.gain.period_s,
            merge_s=MergeWork(expected.gain.num_values, DENSITY_MAX, size).member_s,
            answers_s=_answers_s(task, answers_budget_s(pace.run_s), reading_s, step.token_s),
            trained_answers_s=_answers_s(
                task, trained_answers_budget_s(pace.run_s), reading_s, step.token_s
            ),
            standard_sample_s=target_s * task.num_sample_tokens() if evaluates else 0.0,
            held_out=task.held_out_size() if evaluates else UNKNOWN_SIZE,
            num_members=size,
            waits_for_members=size > 1 and spec.sync.wait_for > 1,
            shares_cores=group.shares_cores,
        )

    work = WorkForecast(alone=work_with(1), together=work_with(num_members))
    time = TimeForecast(
        alone=forecast_duration(work.alone),
        together=forecast_duration(work.together),
        num_threads=step.facts.num_threads,
        uplink_mbit_min=least_uplink_mbit(spec, group.of(num_members)),
    )
    return RunForecast(merges, work, time)


def _step_tokens(spec: RunSpec, data: DataFacts | None) -> float:
    """Returns the tokens of a batch that count towards the run's end. In chats, only answers do."""
    if spec.traits.marks_answers and data:
        return spec.inner.batch_size * data.num_targets / data.num_examples
    return spec.inner.batch_steps * spec.step_tokens_max


def _answers_s(task: Task, budget_s: float, reading_s: float, writing_s: float) -> float:
    """Estimates the time of one model's sample answers and general chats, from the times per token.

    The prompts form one padded batch, which is done when the longest answer is.
    """
    prompts = sample_prompts(task) if task.spec.traits.has_held_out else []
    if not prompts:
        return 0.0
    prompts_s = len(prompts) * max(len(each.tokens) for each in prompts) * reading_s
    num_wanted = max(each.answer_tokens_max for each in prompts)
    num_tokens = affordable_tokens(num_wanted, budget_s, writing_s)
    whole_s = prompts_s + (TIMED_TOKENS + num_tokens) * writing_s
    # The time limit cannot interrupt the pass over the prompts.
    return max(prompts_s, min(ANSWERS_S_MAX, whole_s)) + _general_tokens(task) * reading_s


def _general_tokens(task: Task) -> int:
    """Counts the tokens of the general chats, whose common prefix is read once."""
    examples = task.general_examples()
    if not examples:
        return 0
    return sum(len(each.tokens) for each in examples) - (len(examples) - 1) * usual_prefix(examples)
