"""Turns a built run and its test step into the report on what members need and gain.

The run is forecast from the timings of the check, for members that are like this machine.
"""

import math
import sys
from dataclasses import dataclass
from typing import NamedTuple

from p2pdiloco.learn.layout import usual_prefix
from p2pdiloco.models.memory.fit import Device, Precision, Preferences
from p2pdiloco.models.memory.ladder import plan_fit, smallest_fit
from p2pdiloco.optim.fragment_state import packed_state_bytes
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.planning.cpu_budget import MergeWork
from p2pdiloco.planning.duration import Work, forecast_duration
from p2pdiloco.planning.evaluation import (
    ANSWERS_S_MAX,
    FORWARD_SHARE,
    UNKNOWN_SIZE,
    affordable_tokens,
    answers_budget_s,
    trained_answers_budget_s,
)
from p2pdiloco.planning.link_budget import DENSITY_MAX
from p2pdiloco.recipes import learning_rate_warning, merge_rule_warning
from p2pdiloco.recipes.current import width_in
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import listed, training_shards
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.preflight import report
from p2pdiloco_daemon.owner.preflight.first_step import FirstStep
from p2pdiloco_daemon.owner.preflight.forecast import (
    UPLINKS_MBIT,
    Group,
    MergeCost,
    TimeForecast,
    WorkForecast,
    forecast,
    least_uplink_mbit,
)
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.machines import machines_in_4bit, who_can_join
from p2pdiloco_daemon.owner.preflight.report import DataFacts
from p2pdiloco_daemon.owner.preflight.run_writing import Built
from p2pdiloco_daemon.system.sensors import usable_cores
from p2pdiloco_daemon.training.code_facts import CodeFacts
from p2pdiloco_daemon.training.learner.answers import TIMED_TOKENS, sample_prompts
from p2pdiloco_daemon.training.learner.child.preloaded import Preloaded
from p2pdiloco_daemon.training.memory.estimates import disk_bytes, node_bytes

BALANCING_WARNED = 0.1
"""A balancing loss with at least this weight gets a warning. Usual weights are 0.001 to 0.02."""


@dataclass(frozen=True, slots=True)
class Tried:
    """What the preflight check has measured on the model, rebuilt as a node would build it."""

    logit_difference: float
    step: FirstStep
    balancing_weight: float
    load_s: float
    preloaded: Preloaded | None = None
    """The tested model, if the owner's learner is to go on with it."""


def assess(
    spec: RunSpec,
    built: Built,
    inputs: Inputs,
    *,
    tried: Tried | None,
    forecast: RunForecast | None,
    code: CodeFacts | None,
    gguf: report.GgufFacts | None,
) -> report.Report:
    """Returns the report on a run. `tried` is None if this machine cannot hold the model."""
    step = tried.step.facts if tried else None
    model_facts = _model_facts(spec, built, inputs, tried)
    needs = _needs(spec, step.precision if step else "float32")
    warnings = _warnings(spec, built, inputs, tried)
    return report.Report(
        name=spec.name,
        task=spec.task_name,
        sharing=report.sharing_of(spec),
        model=model_facts,
        data=built.data,
        images=built.images,
        code=code,
        step=step,
        length=inputs.machine.length_facts(spec, inputs.positions(built.config)),
        node=needs,
        machines=who_can_join(spec, needs.download_bytes),
        machines_in_4bit=machines_in_4bit(spec),
        inner_steps=spec.sync.inner_steps,
        merges=forecast.merges if forecast else [],
        method=report.method_of(spec),
        end=report.end_of(spec),
        time=forecast.time if forecast else None,
        gguf=gguf,
        warnings=[warning for warning in warnings if warning],
    )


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
        """Forecasts the parts of the run for a group of `size` members."""
        expected = forecast(spec, group.of(size))
        pace = expected.pace
        # These are the times of a forward pass, per target token and per token of any kind.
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


def _warnings(spec: RunSpec, built: Built, inputs: Inputs, tried: Tried | None) -> list[str | None]:
    """Returns the warnings about data, model and settings, with None for any that do not apply."""
    warnings: list[str | None] = list(inputs.warnings)
    if tried and tried.balancing_weight >= BALANCING_WARNED and inputs.workload.has_examples:
        warnings.append(
            f"the loss includes {tried.balancing_weight:g} times the routers' balancing loss, "
            "which competes with the data; lower router_aux_loss_coef in the model's config"
        )
    warnings.append(learning_rate_warning(spec, width_in(built.config.to_dict())))
    warnings.append(merge_rule_warning(spec))
    return warnings


def _model_facts(
    spec: RunSpec, built: Built, inputs: Inputs, tried: Tried | None
) -> report.ModelFacts:
    assert spec.genesis
    trained = (tensor for tensor in spec.genesis.tensors if not tensor.is_buffer)
    return report.ModelFacts(
        source=inputs.model.checkpoint or "new weights",
        architecture=built.architecture,
        num_trained_parameters=sum(math.prod(tensor.shape) for tensor in trained),
        num_frozen_parameters=spec.footprint.num_frozen_parameters if spec.footprint else 0,
        vocabulary_size=len(inputs.tokenizer) if inputs.draft.traits.has_sequences else None,
        logit_difference=tried.logit_difference if tried else None,
    )


def _needs(spec: RunSpec, precision: Precision) -> report.NodeNeeds:
    """Estimates the memory, disk and download that a node needs.

    The usual memory assumes the precision of the test step, or 16 bits if that step had to fall
    back to 4 bits.
    """
    fastest = "bf16" if precision == "4bit" else precision
    unlimited_device = Device(sys.maxsize, fastest, cpu_threads=1)
    usual_fit = plan_fit(spec, unlimited_device, Preferences())
    file_bytes = sum(file.num_bytes for file in listed(spec))
    # A member starts to train once it has the first shard.
    later_shard_bytes = sum(shard.num_bytes for shard in training_shards(spec)[1:])
    state_bytes = sum(
        packed_state_bytes(p.size, spec.rounds.stores_momentum) for p in fragments_of(spec)
    )
    return report.NodeNeeds(
        memory_bytes=node_bytes(spec, usual_fit),
        memory_bytes_min=node_bytes(spec, smallest_fit(spec, Preferences())),
        disk_bytes=disk_bytes(spec) + file_bytes,
        download_bytes=state_bytes + file_bytes - later_shard_bytes,
        writes=report.writes_of(spec),
    )


def _step_tokens(spec: RunSpec, data: DataFacts | None) -> float:
    """Returns the tokens of a batch that count towards the run's end. In chats, only answers do."""
    if spec.traits.marks_answers and data:
        return spec.inner.batch_size * data.num_targets / data.num_examples
    return spec.inner.batch_steps * spec.step_tokens_max


def _answers_s(task: Task, budget_s: float, reading_s: float, writing_s: float) -> float:
    """Estimates the time of one model's sample answers and general chats.

    `reading_s` is the time to read one token, and `writing_s` that to add one to every answer.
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
