"""Checks and times each shortcut and each fit on a device, for `doctor --device`.

Every variant computes the gradient of the same batch at the same weights. It is compared with a
plainer variant on the same device, which differs from it in one respect.
"""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, replace
from importlib.util import find_spec

import numpy as np
import torch
from torch import Tensor

from p2pdiloco.data.records import Example
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.shortcuts import Shortcuts
from p2pdiloco.models.frozen_base.four_bit_kernel import dequantized_products
from p2pdiloco.models.hardware.accelerators import activate, free_unused_memory, traits_of
from p2pdiloco.models.hardware.fused_attention import prepare_attention
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import Fit, Precision
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco_daemon.workflows.doctor.comparisons import resident_bytes, watching_memory
from p2pdiloco_daemon.workflows.doctor.sample_runs import SampleRun

LENGTHS = (900, 500, 400, 360)
"""The tokens of the batch's examples. Two can be packed, and their tree is wide enough for
attention by branches."""
PREFIX_TOKENS = 300

ADAPTER_NOISE = 0.02
"""The noise that is added to the adapter. While B is zero, A would have no gradient."""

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
    fit = Fit(precision, len(LENGTHS))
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
    variants = [Variant("the plain path in float32", Fit("float32", len(LENGTHS)))]

    def descend(name: str, fit: Fit, error_max: float, dequantizes: bool = False) -> Fit:
        variants.append(Variant(name, fit, Shortcuts(), variants[-1], error_max, dequantizes))
        return fit

    fit = descend(traits.half, Fit(traits.half, len(LENGTHS)), HALF_ERROR_MAX)
    fit = descend("checkpointing", replace(fit, gradient_checkpointing=True), REPEATED_ERROR_MAX)
    if find_spec("bitsandbytes"):
        fit = replace(fit, precision="4bit")
        descend("dequantized 4 bits", fit, QUANTIZED_ERROR_MAX, dequantizes=True)
        descend("4 bits", fit, REPEATED_ERROR_MAX)
    if traits.shares_host_memory:
        return variants
    fit = descend("offloading", replace(fit, offloads_activations=True), REPEATED_ERROR_MAX)
    if fit.precision == "4bit":
        num_layers = config_sizes(run.spec).num_layers
        descend("streaming", replace(fit, num_streamed_layers=num_layers), REPEATED_ERROR_MAX)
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
            with watching_memory(device, bytes_before) as read_peak:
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
        prefix = rng.integers(vocabulary_size, size=PREFIX_TOKENS)
        self._examples = []
        for length in LENGTHS:
            tokens = rng.integers(vocabulary_size, size=length + 1)
            tokens[:PREFIX_TOKENS] = prefix
            self._examples.append(Example(tokens, np.arange(length + 1) > PREFIX_TOKENS))

    def next_batch(self, batch_size: int) -> list[Example]:
        return self._examples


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
