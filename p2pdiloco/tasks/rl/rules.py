"""Derives the rules of an RL step from the run spec.

Step s generates episodes with version s of the model. Its rules, a `RolloutConfig`, name its tasks,
sampling, text format and limits. All nodes derive the same rules, so the rules are never sent.
"""

from collections.abc import Callable
from functools import cache
from typing import Protocol, runtime_checkable

from p2pdiloco.learn.text import open_tokenizer
from p2pdiloco.registry import ENVIRONMENTS, environment_key
from p2pdiloco.spec import DataSpec, RlSpec, RunSpec
from p2pdiloco.tasks.rl.assignment import SHARED, StepTasks, trajectory_of
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.conversation import Limits, Policy
from p2pdiloco.tasks.rl.dispatch.step_size import StepSize
from p2pdiloco.tasks.rl.dispatch.turns import Step
from p2pdiloco.tasks.rl.environments import Task
from p2pdiloco.tasks.rl.formats import BareFormat, Format
from p2pdiloco.tasks.rl.losses import LossRules


@runtime_checkable
class StepAware(Protocol):
    """A task whose rewards may depend on how far the run has come."""

    def at_step(self, step: int) -> Task: ...


def rl_of(spec: RunSpec) -> RlSpec:
    assert spec.rl is not None, "the run learns from text"
    return spec.rl


def task_of(spec: RunSpec) -> Task:
    """Returns the task that `rl.environment` names.

    Raises UserError if its package or generator is unavailable.
    """
    assert not rl_of(spec).code, "only the daemon's `open_rl_task` runs code"
    return _task(rl_of(spec))


def limits_of(spec: RunSpec) -> Limits:
    rl = rl_of(spec)
    return Limits(
        turns_max=rl.turns_max,
        answer_tokens_max=rl.answer_tokens_max or spec.data.sequence_length,
        tokens_max=spec.data.sequence_length,
        marks_answers=bool(rl.code),
    )


def loss_rules_of(spec: RunSpec) -> LossRules:
    rl = rl_of(spec)
    return LossRules(variant=rl.variant, kl_weight=rl.kl_weight)


def step_size_of(spec: RunSpec) -> StepSize:
    rl = rl_of(spec)
    return StepSize(rl.num_groups_min * rl.group_size, rl.num_groups_max // rl.num_groups_min)


def task_key(spec: RunSpec) -> str:
    """Returns the `run_id` that `rulebook_of` takes for a run's training steps."""
    return f"seed {spec.seed}"


def rulebook_of(spec: RunSpec, run_id: str, step: int, task: Task | None = None) -> RolloutConfig:
    """Returns the rules of a step, whose tokens are all sampled from model version `step`.

    `task` defaults to the one that `rl.environment` names.
    """
    rl = rl_of(spec)
    end_tokens = spec.manifest.end_tokens if spec.manifest else ()
    text_format, stops = _format(spec.data, rl, end_tokens)
    if isinstance(task, StepAware):
        task = task.at_step(step)
    elif not task:
        task = task_of(spec)
    return RolloutConfig(
        tasks=StepTasks(
            run_id, step, SHARED, rl.num_groups_min, rl.group_size, step_size_of(spec).growth_max
        ),
        task=task,
        tokenizer=_tokenizer(spec.data),
        format=text_format,
        num_logits=_num_logits(spec),
        policy=Policy(temperature=rl.temperature, stop_tokens=stops),
        limits=limits_of(spec),
        versions=frozenset({step}),
    )


def step_of(rules: RolloutConfig, draw: int = 0, growth: int = 1) -> Step:
    """Returns the prompt lengths of a step's tasks, by which the dispatcher places their turns.

    `draw` numbers the set of tasks, since a set without any reward is replaced by another. `growth`
    multiplies their number. A task that cannot begin, as for lack of room for an answer, counts as
    the maximum length, so that placement drops it.
    """
    tasks = rules.tasks
    prompt_tokens = []
    failures = []
    for index in range(0, growth * tasks.num_trajectories, tasks.group_size):
        try:
            prompt_tokens.append(len(rules.conversation(trajectory_of(draw, index)).tokens))
        except ValueError as error:
            prompt_tokens.append(rules.limits.tokens_max)
            failures.append(str(error))
    return Step(
        number=tasks.step,
        prompt_tokens=tuple(prompt_tokens),
        group_size=tasks.group_size,
        draw=draw,
        growth=growth,
        why_unplayable=failures[-1] if len(failures) == len(prompt_tokens) else None,
    )


def _num_logits(spec: RunSpec) -> int:
    match spec.architecture.config:
        case {"text_config": {"vocab_size": int(size)}} | {"vocab_size": int(size)}:
            return size
    return 0


@cache
def _task(rl: RlSpec) -> Task:
    create: Callable[[str, RlSpec], Task] = ENVIRONMENTS[environment_key(rl.environment)]
    return create(rl.environment.partition(":")[2], rl)


_tokenizer = cache(open_tokenizer)


def _format(
    data: DataSpec, rl: RlSpec, end_tokens: tuple[int, ...]
) -> tuple[Format, frozenset[int]]:
    """Returns the format, and the tokens that end an answer."""
    # Lines of bytes are exact without the tokenizer's files, which only transformers can load.
    if data.tokenizer == "bytes" and not (rl.format or rl.code):
        return BareFormat(_tokenizer(data)), frozenset(b"\n")
    from p2pdiloco.tasks.rl.model_formats import open_format  # imports transformers

    return open_format(data, rl, end_tokens)
