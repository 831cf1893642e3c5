"""Compares a device's results with the CPU's, and measures its speed, for `doctor --device`.

It also checks and times each fit, and each *shortcut*: an optimization that must not change the
gradient, such as fused layers or packed rows. Each of these is a `Variant`. Every variant computes
the gradient of the same batch at the same weights. It is compared with a plainer variant on the
same device, which differs from it in one respect.
"""

import gc
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from importlib.util import find_spec

import numpy as np
import psutil
import torch
from torch import Tensor

from p2pdiloco.data.records import Example
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.learn.shortcuts import Shortcuts
from p2pdiloco.models.frozen_base.four_bit import dequantized_products
from p2pdiloco.models.hardware.accelerators import activate, free_unused_memory, traits_of
from p2pdiloco.models.hardware.fused_attention import prepare_attention
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import Fit, Precision, learner_bytes
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.model_check import plain_logprobs
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.loop import RlLoop
from p2pdiloco.tasks.rl.playing import play_step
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

VARIANT_LENGTHS = (900, 500, 400, 360)
"""The lengths of the examples in the variants' batch. They let every shortcut apply: two examples
can be packed into one row, and their prefix tree is wide enough for attention by branches."""
VARIANT_PREFIX_TOKENS = 300

ADAPTER_NOISE = 0.02
"""The noise that is added to the adapter. While LoRA's B is zero, A would have no gradient."""

FLOAT32_ERROR_MAX = 0.01
HALF_ERROR_MAX = 0.25
"""The largest relative error of a gradient that rounding in 16 bits explains."""
REPEATED_ERROR_MAX = 0.05
"""The limit where the same values are multiplied in the same type. A GPU's kernels may still add
them in another order."""
QUANTIZED_ERROR_MAX = 0.8
"""The limit for a 4-bit base, which is a slightly different model. No gradient would give 1."""

PLAIN = Shortcuts(kernels=False, trees=False, packing=False, branch_attention=False)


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
    loss_differences = take_steps(trainer, episodes) - take_steps(reference, episodes)
    wanted = weights_of(reference)
    errors = [
        np.linalg.norm(actual - expected) / np.linalg.norm(expected - first)
        for first, actual, expected in zip(
            run.first_weights(), weights_of(trainer), wanted, strict=True
        )
    ]
    found = {
        "loss": float(np.abs(loss_differences).max()),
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
    with _watching_memory(device, before) as peak_bytes:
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


def resident_bytes() -> int:
    """Returns this process's RAM, after freeing what it no longer uses."""
    gc.collect()
    trim_heap()
    return int(psutil.Process().memory_info().rss)


@dataclass(frozen=True, slots=True)
class Variant:
    """One way to take a step."""

    name: str
    fit: Fit
    shortcuts: Shortcuts = PLAIN
    reference: Variant | None = None
    """The earlier variant with whose gradient this one's is compared."""
    error_max: float = 0.0
    dequantizes: bool = False
    """Whether a 4-bit base does without the device's kernel for its products."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """What was measured for a variant."""

    variant: Variant
    error: float
    """The relative distance from the reference's gradient, or NaN if a gradient is not finite."""
    step_s: float
    num_tokens: int
    """The tokens that a step has computed, including padding."""
    peak_bytes: int
    remarks: frozenset[str]
    """The trainer's notes, such as that a probe has ruled a shortcut out."""


def shortcut_variants(device: str, precision: Precision) -> list[Variant]:
    """Returns the plain path, each shortcut by itself, and all of them together."""
    fit = Fit(precision, len(VARIANT_LENGTHS))
    plain = Variant("the plain path", fit)
    choices = {
        "fused layers": replace(PLAIN, kernels=True),
        "packed rows": replace(PLAIN, packing=True),
        "a prefix tree": replace(PLAIN, trees=True),
    }
    if device != "cpu" and not traits_of(device).caches_shapes:
        choices["attention by branches"] = replace(PLAIN, trees=True, branch_attention=True)
    choices["all shortcuts"] = Shortcuts()
    limit = FLOAT32_ERROR_MAX if precision == "float32" else HALF_ERROR_MAX
    return [plain, *(Variant(name, fit, each, plain, limit) for name, each in choices.items())]


def fit_variants(run: SampleRun, device: str) -> list[Variant]:
    """Returns the plain path, and the fits that a learner can take here, with all shortcuts."""
    traits = traits_of(device)
    variants = [Variant("the plain path in float32", Fit("float32", len(VARIANT_LENGTHS)))]

    def add_variant(name: str, fit: Fit, error_max: float, dequantizes: bool = False) -> Fit:
        """Adds a variant that is compared with the previous one, and returns its fit."""
        variants.append(Variant(name, fit, Shortcuts(), variants[-1], error_max, dequantizes))
        return fit

    fit = add_variant(traits.half, Fit(traits.half, len(VARIANT_LENGTHS)), HALF_ERROR_MAX)
    fit = add_variant(
        "checkpointing", replace(fit, gradient_checkpointing=True), REPEATED_ERROR_MAX
    )
    if find_spec("bitsandbytes"):
        fit = replace(fit, precision="4bit")
        add_variant("dequantized 4 bits", fit, QUANTIZED_ERROR_MAX, dequantizes=True)
        add_variant("4 bits", fit, REPEATED_ERROR_MAX)
    if traits.shares_host_memory:
        return variants
    fit = add_variant("offloading", replace(fit, offloads_activations=True), REPEATED_ERROR_MAX)
    if fit.precision == "4bit":
        num_layers = config_sizes(run.spec).num_layers
        add_variant("streaming", replace(fit, num_streamed_layers=num_layers), REPEATED_ERROR_MAX)
    return variants


def try_variants(run: SampleRun, device: str, variants: Sequence[Variant]) -> Iterator[Outcome]:
    """Compares each variant's first gradient with its reference's, and times its second step."""
    activate(device, is_exact=True)
    prepare_attention(device, config_sizes(run.spec).head_size)
    gradients: dict[Variant, Tensor] = {}
    for variant in variants:
        free_unused_memory(device)
        bytes_before = resident_bytes()
        loop = _loop_of(run, device, variant)
        with dequantized_products() if variant.dequantizes else nullcontext():
            gradients[variant] = _first_gradient(loop)
            with _watching_memory(device, bytes_before) as read_peak:
                step_s, num_tokens = _timed_step(loop)
                peak_bytes = read_peak()
        expected = gradients[variant.reference or variant]
        error = float(torch.dist(gradients[variant], expected) / expected.norm())
        if loop.fit != variant.fit:
            loop.remarks.add(f"{variant.name} ran out of memory, and took smaller passes")
        yield Outcome(variant, error, step_s, num_tokens, peak_bytes, frozenset(loop.remarks))
        del loop


class _SameBatch:
    """A stream that repeats one batch, whose examples have a common prefix."""

    cursor = 0

    def __init__(self, vocabulary_size: int) -> None:
        rng = np.random.default_rng(0)
        prefix = rng.integers(vocabulary_size, size=VARIANT_PREFIX_TOKENS)
        self._examples = []
        for length in VARIANT_LENGTHS:
            tokens = rng.integers(vocabulary_size, size=length + 1)
            tokens[:VARIANT_PREFIX_TOKENS] = prefix
            self._examples.append(Example(tokens, np.arange(length + 1) > VARIANT_PREFIX_TOKENS))

    def next_batch(self, batch_size: int) -> list[Example]:
        return self._examples


def _merge_error(trainer: LocalModel, wanted: Sequence[Vector]) -> float:
    """Writes the fragments in both ways that a merge does, and returns the largest error."""
    for p, values in enumerate(wanted):
        # The result should be -values + 0.5 * (4 * values), which is `values`.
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
def _watching_memory(device: str, resident_before: int) -> Iterator[Callable[[], int]]:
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


def _loop_of(run: SampleRun, device: str, variant: Variant) -> InnerLoop:
    spec = run.spec
    model = run.task().fitted_model(variant.fit, device)
    stream = _SameBatch(config_sizes(spec).vocabulary_size)
    loop = InnerLoop(model, stream, spec.inner, fragments_of(spec), device, fit=variant.fit)
    loop.shortcuts = variant.shortcuts
    rng = np.random.default_rng(0)
    for p, values in enumerate(run.first_weights()):
        noise = rng.normal(0, ADAPTER_NOISE, len(values)).astype(np.float32)
        loop.overwrite_fragment(p, values + noise)
    return loop


def _first_gradient(loop: InnerLoop) -> Tensor:
    """Takes a step, and returns its gradient before clipping, as one vector on the host."""
    trained = [each for each in loop.model.parameters() if each.requires_grad]
    gradients = {each: torch.full([each.numel()], math.nan) for each in trained}

    def record(weight: Tensor) -> None:
        assert weight.grad is not None
        gradients[weight] = weight.grad.cpu().flatten() / loop.loss_scale

    with ExitStack() as hooks:
        for weight in trained:
            hooks.enter_context(weight.register_post_accumulate_grad_hook(record))
        # In fp16, steps are skipped until the loss scale is low enough.
        while not loop.step().tokens and loop.loss_scale > 1:
            pass
    return torch.cat(list(gradients.values()))


def _timed_step(loop: InnerLoop) -> tuple[float, int]:
    """Returns the seconds that a step takes, and the tokens that it computes."""
    counts: list[int] = []
    embedding = loop.model.get_input_embeddings()
    with embedding.register_forward_pre_hook(lambda _, inputs: counts.append(inputs[0].numel())):
        started = time.perf_counter()
        loop.step()
        return time.perf_counter() - started, sum(counts)
