"""Times the parts of a run on this machine, after the test step has warmed the model up.

The test step alone says little about the run's duration. Its examples may be far shorter or longer
than the rest, and on a CPU it has neither the batch nor the threads with which a member trains.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

import torch

from p2pdiloco.data.records import Example
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.learn.shortcuts import objection_to_trees
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.planning.adaptive import STEP_MIN_S
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.base import Task
from p2pdiloco.tasks.text import TextTask
from p2pdiloco_daemon.owner.preflight.forecast import Group, pace_of

CHECK_NODE = "check"
"""The node key of the test step, which seeds the order of its examples."""
TIMED_SHARE = 0.015
TIMED_S_MAX = 20.0
TIMED_UPDATES_MAX = 4
"""Updates are timed until they reach a share of the run's time, or one of the other two limits."""
SAMPLED_EXAMPLES = 512
"""The mean of this many examples is within about 5 % of the data's, even if lengths vary widely."""

Clock = Callable[[], float]


class BatchTime(NamedTuple):
    """The time of an update on the spec's batch, and the part of it that any batch costs."""

    step_s: float
    overhead_s: float


@dataclass(frozen=True, slots=True)
class Timings:
    """What was timed on the model. `planning.duration.Work` explains the times."""

    batch: BatchTime
    load_s: float
    warm_up_s: float
    num_threads: int | None
    """The learner's CPU threads, or None on a GPU."""
    token_s: float
    """The time in which each sample answer grows by one token."""


@contextmanager
def computing_with(num_threads: int | None) -> Iterator[Clock]:
    """Uses this many CPU threads in the block, or None for a GPU, and yields the clock for that.

    One thread is timed by its CPU time, which a passing load from other programs does not sway.
    """
    before = torch.get_num_threads()
    torch.set_num_threads(num_threads or before)
    try:
        yield time.process_time if num_threads == 1 else time.perf_counter
    finally:
        torch.set_num_threads(before)


def time_overhead(spec: RunSpec, trainer: LocalModel, prefix_tokens: int, clock: Clock) -> float:
    """Returns the fixed cost of an update, or 0 unless members choose their batch by it."""
    if spec.inner.critical_steps and isinstance(trainer, InnerLoop):
        return trainer.measure_overhead_s(clock, prefix_tokens)
    return 0.0


def time_updates(
    spec: RunSpec,
    task: Task,
    trainer: LocalModel,
    rough: BatchTime,
    clock: Clock,
    *,
    step_tokens: float,
    num_members: int,
) -> BatchTime:
    """Improves a `rough` time with updates on the batch that one of `num_members` would choose.

    It takes a part of that batch if the whole would take too long. The result is scaled from the
    lengths of the timed examples to those of the data. `trainer` must be `task`'s, for
    `CHECK_NODE`.
    """
    inner = spec.inner
    step_s, overhead_s = rough
    unit = task.spec.inner.step_examples
    if isinstance(task, TextTask) and isinstance(trainer, InnerLoop):
        costs = _next_costs(task, trainer, has_overhead=overhead_s > 0)
    else:
        costs = [1.0]
    spent_s = 0.0
    num_timed = 0
    for num_updates in range(1, TIMED_UPDATES_MAX + 1):
        group = Group(step_tokens=step_tokens, step_s=step_s, overhead_s=overhead_s)
        pace = pace_of(spec, group.of(num_members))
        wanted = (
            pace.least_steps * inner.step_examples if inner.critical_steps else inner.batch_size
        )
        left_s = min(TIMED_S_MAX, TIMED_SHARE * pace.run_s) - spent_s
        affordable = int(left_s / pace.step_s * inner.batch_size)
        if num_timed and affordable < wanted:
            break
        num_steps = max(1, min(wanted, affordable) // unit)
        trainer.steer(rate_factor=0.0, batch_factor=num_steps)
        started = clock()
        trainer.step()
        spent_s += max(STEP_MIN_S, clock() - started)  # A coarse clock may not have moved.
        num_timed += num_steps * unit
        overhead_s = min(overhead_s, spent_s / num_updates)
        example_s = (spent_s - num_updates * overhead_s) / num_timed
        step_s = overhead_s + inner.batch_size * example_s * fmean(costs) / fmean(costs[:num_timed])
    return BatchTime(step_s, overhead_s)


def _next_costs(task: TextTask, trainer: InnerLoop, has_overhead: bool) -> list[float]:
    """Returns the relative cost of each example that the trainer will read next.

    A token costs one product for each weight, and its attention about `width` products for each
    layer and each token of the example. The overhead of an update includes a common prefix.
    """
    stream = task.batches(CHECK_NODE)
    stream.cursor = trainer.cursor
    prefix = task.prefix_tokens() if has_overhead else 0
    if prefix and objection_to_trees(trainer.model):
        prefix = 0
    sizes = config_sizes(task.spec)
    attention_share = sizes.num_layers * sizes.width / trainer.model.num_parameters()
    costs = []
    for _ in range(SAMPLED_EXAMPLES):
        [example] = stream.next_batch(1)
        length = len(example.tokens if isinstance(example, Example) else example)
        costs.append(max(1, length - prefix) * (1 + attention_share * length))
    return costs
