"""Sizes a fit's passes: as large as the device gains speed from, and has room for."""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import replace

from p2pdiloco.models.hardware.devices import CPU
from p2pdiloco.models.memory.fit import (
    BATCH_NORM_IMAGES_MIN,
    CPU_MICRO_BATCH_BYTES,
    CPU_MICRO_BATCH_TOKENS,
    USABLE_SHARE,
    Device,
    Fit,
    Preferences,
    TokenBudget,
    learner_bytes,
    leaves_spare,
    offloaded_bytes,
    pass_memory,
    rl_micro_batch_size,
)
from p2pdiloco.planning.scaling import BATCH_FACTOR_MAX
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.genesis import Cost, PassMemory


def size_max(spec: RunSpec, device: Device) -> int:
    """Returns the largest batch, in examples, that the node may ask its learner to take.

    The node may raise the batch to the spec's critical size, and on an accelerator with
    `inner.autoscale` to `BATCH_FACTOR_MAX` times the spec's batch. A CPU has no use for more
    examples at once than it takes to spread the overhead of a pass.
    """
    if spec.traits.rolls_out:
        return rl_micro_batch_size(spec)
    grows = spec.inner.autoscale and spec.footprint and device.traits != CPU
    critical_size = spec.inner.critical_steps * spec.inner.step_examples
    return max(critical_size, spec.inner.batch_size * (BATCH_FACTOR_MAX if grows else 1))


def useful_size(spec: RunSpec, device: Device) -> int:
    """Returns the micro-batch size beyond which the device gains no speed."""
    if device.cpu_threads is None or spec.footprint is None or spec.traits.rolls_out:
        return size_max(spec, device)
    if not spec.traits.has_sequences:
        # Merged buffers stand for batch normalization. In this footprint, a "token" is one image.
        least = BATCH_NORM_IMAGES_MIN if spec.genesis and spec.genesis.has_buffers else 1
        num_bytes = device.cpu_threads * CPU_MICRO_BATCH_BYTES
        return max(least, num_bytes // spec.footprint.activation_bytes_per_token)
    num_tokens = device.cpu_threads * CPU_MICRO_BATCH_TOKENS
    return max(1, num_tokens // spec.footprint.example_tokens_max)


def with_budgets(fit: Fit, spec: RunSpec, device: Device, wanted: Preferences) -> Fit:
    """Adds the largest token budgets that the device has room for, if examples differ in length.

    Budgets vary the micro-batch size and the checkpointing, unless the owner has fixed those. They
    also limit offloading to the passes that need it.
    """
    memory = pass_memory(spec, fit.precision, device.traits)
    if not (memory and spec.traits.marks_answers) or wanted.micro_batch_size:
        return fit
    # Each pass copies all streamed layers, so a few large passes beat many small ones.
    if not (wanted.gradient_checkpointing or fit.num_streamed_layers):
        fit = _with_plain_budget(fit, spec, device, memory)
    if wanted.gradient_checkpointing is None and _is_mostly_prefix(fit.budget, device):
        fit = replace(fit, gradient_checkpointing=True)
    if fit.gradient_checkpointing:
        fit = _with_checkpointed_budgets(fit, spec, device, memory)
    return fit


def _is_mostly_prefix(budget: TokenBudget | None, device: Device) -> bool:
    """Returns whether a common prefix or one tree fills over half of a plain pass on a GPU.

    One checkpointed tree then costs less than computing that prefix in each of many passes.
    """
    return bool(budget and not device.cpu_threads and budget.num_tokens < device.sharing_tokens)


def _with_plain_budget(fit: Fit, spec: RunSpec, device: Device, memory: PassMemory) -> Fit:
    def fit_for(budget: TokenBudget) -> Fit:
        size = max(1, budget.num_tokens // budget.row_tokens_max)
        return replace(fit, micro_batch_size=size, budget=budget)

    def has_room(budget: TokenBudget) -> bool:
        return leaves_spare(learner_bytes(spec, fit_for(budget), device.traits), device.free_bytes)

    useful = _useful_budget(spec, device, memory.padding_tokens, (memory.kept, memory.peak))
    budget = _largest_budget(useful, has_room)
    return fit_for(budget) if budget else fit


def _with_checkpointed_budgets(fit: Fit, spec: RunSpec, device: Device, memory: PassMemory) -> Fit:
    # A pass may always take the memory that the longest example needs anyway.
    device_bytes = max(USABLE_SHARE * device.free_bytes, learner_bytes(spec, fit, device.traits))
    host_bytes = max(USABLE_SHARE * device.host_bytes, offloaded_bytes(spec, fit, device.traits))

    def has_room(larger: Fit) -> bool:
        fits_device = learner_bytes(spec, larger, device.traits) <= device_bytes
        return fits_device and offloaded_bytes(spec, larger, device.traits) <= host_bytes

    costs = memory.checkpointed_kept, memory.checkpointed_peak
    useful = _useful_budget(spec, device, memory.padding_tokens, costs)
    useful = replace(useful, num_tokens=max(useful.num_tokens, useful.row_tokens_max))
    budget = _largest_budget(useful, lambda each: has_room(replace(fit, checkpointed_budget=each)))
    if not (budget and fit.offloads_activations):
        return replace(fit, checkpointed_budget=budget)
    resident = _largest_budget(budget, lambda each: has_room(replace(fit, resident_budget=each)))
    return replace(fit, checkpointed_budget=budget, resident_budget=resident)


def _useful_budget(
    spec: RunSpec, device: Device, padding_tokens: int, costs: Sequence[Cost]
) -> TokenBudget:
    """Returns the budget beyond which the device gains no speed, for passes with these costs."""
    assert spec.footprint
    longest = spec.footprint.example_tokens_max
    num_tokens = size_max(spec, device) * longest
    if device.cpu_threads:
        useful_tokens = max(device.cpu_threads * CPU_MICRO_BATCH_TOKENS, device.sharing_tokens)
        num_tokens = min(num_tokens, useful_tokens)
    pair_share = max(cost.per_pair / max(1, cost.per_token) for cost in costs)
    num_sequences = spec.traits.num_sequences
    padding = padding_tokens * num_sequences
    return TokenBudget(num_tokens, longest, padding, pair_share, num_sequences)


def _largest_budget(
    useful: TokenBudget, has_room: Callable[[TokenBudget], bool]
) -> TokenBudget | None:
    """Returns the largest budget up to `useful` that has room, or None if it would hold no row."""

    def is_too_large(num_tokens: int) -> bool:
        return not has_room(replace(useful, num_tokens=num_tokens))

    num_tokens = bisect_left(range(1, useful.num_tokens + 1), True, key=is_too_large)
    return replace(useful, num_tokens=num_tokens) if num_tokens > useful.padding_tokens else None
