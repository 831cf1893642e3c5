"""Measures what an update of a real model costs here, so that the virtual clock can charge that."""

import statistics
import time
from collections.abc import Callable
from dataclasses import replace

from benchmarks.harness.convergence.adapter_cell import BATCH_SIZE, STEP_S, AdapterCell
from benchmarks.harness.virtual_learner import Trainer
from p2pdiloco.models.memory.fit import Fit, Precision
from p2pdiloco.planning.scaling import UpdateCost
from p2pdiloco.spec import RunSpec

SMALL_STEPS, LARGE_STEPS = 2, 8
"""The two batches that are timed. The smaller has two examples, which can share a prefix."""
TURNS = 5


def whole_updates(spec: RunSpec, precision: Precision) -> Fit:
    """Returns a fit with which an update is one pass, as the measured line assumes."""
    return Fit(precision, max(spec.inner.batch_size, spec.inner.critical_batch_size))


def measured_cost(trainer: Trainer, clock: Callable[[], float] = time.process_time) -> UpdateCost:
    """Returns the line through the median times of a small and a large update. The trainer has
    learnt and read on afterwards, so it is of no further use."""
    trainer.step()  # The first step probes the model, and makes the optimizer's state.
    times_s: dict[int, list[float]] = {SMALL_STEPS: [], LARGE_STEPS: []}
    for steps in TURNS * list(times_s):
        trainer.steer(1.0, steps)
        started = clock()
        trainer.step()
        times_s[steps].append(clock() - started)
    small_s, large_s = map(statistics.median, times_s.values())
    step_s = min(large_s / LARGE_STEPS, (large_s - small_s) / (LARGE_STEPS - SMALL_STEPS))
    return UpdateCost(overhead_s=large_s - LARGE_STEPS * step_s, step_s=step_s)


def charging(cell: AdapterCell, spec: RunSpec, cost: UpdateCost) -> AdapterCell:
    """Returns the cell in which an update of the fastest member has this cost."""
    batch_s = cost.step_s * BATCH_SIZE / spec.inner.step_examples
    return replace(cell, slowness=batch_s / STEP_S, overhead=cost.overhead_s / batch_s)
