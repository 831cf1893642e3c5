"""Compares a device's results with the CPU's, and measures its speed, for `doctor --device`."""

import gc
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

import numpy as np
import psutil
import torch

from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.hardware.accelerators import activate, traits_of
from p2pdiloco.models.memory.fit import Fit, Precision, learner_bytes
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.merge import Vector
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.model_check import plain_logprobs
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.local_rollout import play_step
from p2pdiloco.tasks.rl.loop import RlLoop
from p2pdiloco.tasks.rl.rules import rulebook_of
from p2pdiloco_daemon.system.libraries import trim_heap
from p2pdiloco_daemon.workflows.doctor.sample_runs import SampleRun

NUM_STEPS = 2
"""Two steps are needed, since only the second has optimizer state and a gradient for both of an
adapter's matrices."""

LIMITS = {
    "loss": 0.05,
    "update": 0.5,
    "merge": 1e-6,
    "evaluation": 0.05,
    "other episodes": 0,
    "log-probability": 0.1,
}
"""The largest acceptable difference from the CPU, for each quantity that is compared.

Losses differ in nats, and so do the log-probabilities of generated tokens, on average.
The error of an update is relative to the update's norm, in the worst fragment. It is large in 16
bits, because AdamW's first steps follow the signs of the gradient, which rounding can flip.
"""
RESNET_HALF_LIMITS = {"update": 0.7}
"""A ResNet in 16 bits gets a higher limit, because rounding also switches ReLUs on and off.

That gives an error of 0.36 in bf16. No update at all would give 1.
"""

Deviations = dict[str, float]
"""Differences from the CPU, by the names of `LIMITS`."""

BATCH_FACTORS = (1, 4, 16)
"""The batch sizes at which the speed is measured, as multiples of the spec's."""
SHORT_STEP_S = 1.0
"""The next larger batch is tried only if a step took no longer than this."""
SAMPLE_PERIOD_S = 0.02
"""How often the process's memory is read, to find its peak on the CPU."""


@dataclass(frozen=True, slots=True)
class Speed:
    """The speed and memory use that were measured at one batch size."""

    batch_size: int
    fit: Fit
    tokens_per_s: float
    """The answer tokens per second, since those are the tokens that a run counts."""
    peak_bytes: int
    """The peak memory of the model and its steps. Like the plan, it excludes earlier use."""
    planned_bytes: int
    remarks: frozenset[str]
    """The trainer's notes on anything that made the steps slower than usual."""


def compare_training(run: SampleRun, device: str, precision: Precision) -> Deviations:
    """Takes the same steps on the device and on the CPU, and returns the differences.

    The device then receives the CPU's weights, as in a merge, and both models are evaluated. The
    CPU computes in float32, on the same base weights.
    """
    episodes = rewarded_episodes(run) if run.spec.rl else []
    reference = run.trainer("cpu", "4bit" if precision == "4bit" else "float32")
    trainer = run.trainer(device, precision)
    losses = take_steps(trainer, episodes) - take_steps(reference, episodes)
    wanted = weights_of(reference)
    errors = [
        np.linalg.norm(actual - expected) / np.linalg.norm(expected - first)
        for first, actual, expected in zip(
            run.first_weights(), weights_of(trainer), wanted, strict=True
        )
    ]
    found = {
        "loss": float(np.abs(losses).max()),
        "update": float(np.max(errors)),
        "merge": _merge_error(trainer, wanted),
    }
    task = run.task()
    score = task.score(trainer.model)
    reference_score = task.score(reference.model) if score else None
    if score and reference_score:
        found["evaluation"] = abs(score.nats_per_token - reference_score.nats_per_token)
    return found


def compare_rollouts(run: SampleRun, device: str, precision: Precision) -> Deviations:
    """Generates a step's episodes on the device, and compares their log-probabilities on the CPU.

    In float32, the CPU must also generate the same episodes.
    """
    rules = _rules(run)
    reference = _engine(run, "cpu")
    own = play_step(_engine(run, device, precision), rules)
    errors = []
    for episode in own:
        wanted = plain_logprobs(reference.model, episode.tokens, rules.policy.temperature)
        errors += [abs(logprob - wanted[place - 1]) for place, logprob, _ in episode.chosen()]
    found: Deviations = {"log-probability": float(np.mean(errors))}
    if precision == "float32":
        pairs = zip(own, play_step(reference, rules), strict=True)
        found["other episodes"] = sum(a.tokens != b.tokens for a, b in pairs)
    return found


def measure_speed(run: SampleRun, device: str) -> list[Speed]:
    """Times a step with the spec's batch, and on a fast device with larger ones too."""
    before = resident_bytes()
    found = []
    trainer = run.trainer(device)
    assert isinstance(trainer, InnerLoop)
    with watching_memory(device, before) as peak_bytes:
        for factor in BATCH_FACTORS:
            trainer.steer(1.0, factor * run.spec.inner.batch_steps)
            trainer.step()  # The first step loads kernels and allocates, so it is not timed.
            started = time.perf_counter()
            num_tokens = trainer.step().tokens
            step_s = time.perf_counter() - started
            fit = trainer.fit
            size = factor * run.spec.inner.batch_size
            fit = fit.at_most(size)
            planned = learner_bytes(run.spec, fit, traits_of(device))
            remarks = frozenset(trainer.remarks)
            found.append(Speed(size, fit, num_tokens / step_s, peak_bytes(), planned, remarks))
            if step_s > SHORT_STEP_S:
                break
    return found


def rewarded_episodes(run: SampleRun) -> list[Episode]:
    """Returns the CPU's episodes with made-up rewards, since a random model would earn none."""
    episodes = play_step(_engine(run, "cpu"), _rules(run))
    return [replace(each, reward=float(each.trajectory % 2)) for each in episodes]


def take_steps(trainer: LocalModel, episodes: Sequence[Episode] = ()) -> Vector:
    """Takes `NUM_STEPS` steps, on the `episodes` in RL, and returns their losses."""
    if isinstance(trainer, RlLoop):
        trainer.shares.set_version(0)
        trainer.shares.add(0, episodes)
    return np.array([trainer.step().loss for _ in range(NUM_STEPS)], np.float32)


def weights_of(trainer: LocalModel) -> list[Vector]:
    vectors = [np.empty(each.size, np.float32) for each in trainer.fragments]
    for p, vector in enumerate(vectors):
        trainer.read_fragment(p, vector)
    return vectors


def _merge_error(trainer: LocalModel, wanted: Sequence[Vector]) -> float:
    """Writes the fragments in both ways that a merge does, and returns the largest error."""
    for p, values in enumerate(wanted):
        trainer.overwrite_fragment(p, 4 * values)
        trainer.rebase_fragment(p, -values, 0.5, steps=0, tokens=0)
    return float(np.abs(np.concatenate(weights_of(trainer)) - np.concatenate(wanted)).max())


def _rules(run: SampleRun) -> RolloutConfig:
    return rulebook_of(run.task().spec, "doctor", step=0)


def _engine(run: SampleRun, device: str, precision: Precision = "float32") -> Engine:
    activate(device, is_exact=True)
    model = run.task().policy(precision, device)
    set_weights(model, run.spec, run.first_weights())
    return Engine(model, Limits(), time.perf_counter, drafter=SuffixDrafter())


@contextmanager
def watching_memory(device: str, resident_before: int) -> Iterator[Callable[[], int]]:
    """Yields a function that returns the peak memory use since the block began.

    Apple's allocator records no peak, but holds on to what it has taken, so its current total
    serves. On the CPU a thread samples the memory, because the system's own peak cannot be reset.
    """
    module = torch.get_device_module(device)
    getattr(module, "reset_peak_memory_stats", lambda: None)()
    for name in ("max_memory_allocated", "driver_allocated_memory"):
        if hasattr(module, name):
            yield getattr(module, name)
            return
    peak = resident_bytes()
    process = psutil.Process()
    done = threading.Event()

    def watch() -> None:
        nonlocal peak
        while not done.wait(SAMPLE_PERIOD_S):
            peak = max(peak, process.memory_info().rss)

    threading.Thread(target=watch, name="memory", daemon=True).start()
    try:
        yield lambda: peak - resident_before
    finally:
        done.set()


def resident_bytes() -> int:
    """Returns this process's RAM, after freeing what it no longer uses."""
    gc.collect()
    trim_heap()
    return int(psutil.Process().memory_info().rss)
