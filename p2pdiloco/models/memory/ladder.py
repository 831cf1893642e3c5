"""Chooses a learner's fit, by descending a ladder from the fastest to the smallest.

1. The fastest precision, with ever smaller micro-batches, and then with gradient checkpointing.
2. The same with the base in 16 bits, and then with checkpointed activations offloaded to RAM.
3. The same with the base in 4 bits, and again with offloading.
4. More and more frozen layers streamed from RAM.

A running learner can make its passes smaller by itself. A *rung* is a change that needs a new
learner: a lower precision, offloading, or more streamed layers. A fit leaves memory *spare* if it
takes at most `USABLE_SHARE` of the free memory. `wanted` is what the machine's owner has fixed.

The chosen fit then gets token budgets, which make its passes as large as the device gains speed
from, and has room for.

`fit.py` estimates the memory of each, and `capacity.py` decides whether a machine has room for any.
"""

from bisect import bisect_left
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import replace

from p2pdiloco.models.hardware.devices import CPU, DeviceTraits
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import (
    BATCH_NORM_IMAGES_MIN,
    CPU_MICRO_BATCH_BYTES,
    CPU_MICRO_BATCH_TOKENS,
    RESERVED_VRAM_BYTES,
    RL_UNCHECKPOINTED_TOKENS_MAX,
    USABLE_SHARE,
    Device,
    Fit,
    Precision,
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


def plan_fit(
    spec: RunSpec,
    device: Device,
    wanted: Preferences,
    num_failures: int = 0,
    have_shrunk: Container[int] = (),
) -> Fit:
    """Returns the fastest fit that the device has room for, or else the smallest fit.

    The result is one size smaller for each of the `num_failures` learners that have run out of
    memory. `have_shrunk` has the indices, from 0, of those that had already tried smaller passes by
    themselves. For each of those, the result is a whole rung lower instead.
    """
    wanted = _for_rl(spec, wanted)
    fit = _fastest_fit(spec, device, wanted)
    for failure in range(num_failures):
        failed = fit.at_most(spec.inner.batch_size)
        fit = _after_failure(failed, spec, device, wanted, failure in have_shrunk)
    return fit


def smallest_fit(spec: RunSpec, wanted: Preferences, traits: DeviceTraits = CPU) -> Fit:
    """Returns the smallest fit that the owner allows, among those that move nothing to RAM."""
    wanted = _for_rl(spec, wanted)
    precision = _fallbacks(spec, wanted, traits)[-1]
    return _as_wanted(Fit(precision, 1, gradient_checkpointing=True), spec, wanted)


def offloaded_fits(spec: RunSpec, wanted: Preferences, traits: DeviceTraits) -> list[Fit]:
    """Returns the fits below `smallest_fit`, each of which moves more from the GPU to RAM."""
    if objection_to_offloading(spec, wanted, traits):
        return []
    offloaded = replace(smallest_fit(spec, wanted, traits), offloads_activations=True)
    if objection_to_streaming(spec, wanted, traits):
        return [offloaded]
    counts = range(config_sizes(spec).num_layers + 1)
    return [replace(offloaded, num_streamed_layers=count) for count in counts]


def objection_to_offloading(spec: RunSpec, wanted: Preferences, traits: DeviceTraits) -> str | None:
    """Returns why the learner cannot move anything from its device to RAM, if it cannot."""
    if traits.shares_host_memory:
        return "this device has no memory of its own"
    if spec.traits.rolls_out:
        return "RL generates text, which needs the whole model for each token"
    if not spec.traits.has_sequences:
        return "that is built for language models only"
    memory = pass_memory(spec, smallest_fit(spec, wanted, traits).precision, traits)
    if memory is None or not config_sizes(spec).num_layers:
        return "the run's spec does not say how much memory its layers take"
    if memory.checkpointed_kept == memory.kept:
        return "this architecture has no gradient checkpointing"
    if wanted.gradient_checkpointing is False:
        return "--gradient-checkpointing is off"
    if wanted.compiles:
        return "--compile is on"
    return None


def objection_to_streaming(spec: RunSpec, wanted: Preferences, traits: DeviceTraits) -> str | None:
    """Returns why a learner that can offload activations cannot stream layers, if it cannot."""
    if not wanted.may_stream:
        return "--serve generates text, which needs the whole model for each token"
    if not spec.adapter:
        return "the run trains all weights"
    if smallest_fit(spec, wanted, traits).precision != "4bit":
        return "the base is not held in 4 bits"
    return None


def skips_16_bits(traits: DeviceTraits) -> bool:
    """Returns whether a GPU prefers 4 bits, as it would emulate bf16 without fused attention."""
    return "fp16" in traits.fuses_attention and traits.half not in traits.fuses_attention


def could_load_in_4bit(spec: RunSpec) -> bool:
    """Returns whether this is an RL run that lacks `rl.load_in_4bit`, and could have it."""
    is_open = spec.rl is not None and not spec.loads_in_4bit
    return is_open and spec.adapter is not None and not config_sizes(spec).reads_weights


def _size_max(spec: RunSpec, device: Device) -> int:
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


def _useful_size(spec: RunSpec, device: Device) -> int:
    """Returns the micro-batch size beyond which the device gains no speed."""
    if device.cpu_threads is None or spec.footprint is None or spec.traits.rolls_out:
        return _size_max(spec, device)
    if not spec.traits.has_sequences:
        # Merged buffers stand for batch normalization. In this footprint, a "token" is one image.
        least = BATCH_NORM_IMAGES_MIN if spec.genesis and spec.genesis.has_buffers else 1
        num_bytes = device.cpu_threads * CPU_MICRO_BATCH_BYTES
        return max(least, num_bytes // spec.footprint.activation_bytes_per_token)
    num_tokens = device.cpu_threads * CPU_MICRO_BATCH_TOKENS
    return max(1, num_tokens // spec.footprint.example_tokens_max)


def _with_budgets(fit: Fit, spec: RunSpec, device: Device, wanted: Preferences) -> Fit:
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


def _fastest_fit(spec: RunSpec, device: Device, wanted: Preferences) -> Fit:
    """Returns the first fit that has room, with its budgets."""
    for fit in _preferred_fits(spec, device, wanted):
        has_spare = leaves_spare(learner_bytes(spec, fit, device.traits), device.free_bytes)
        if has_spare and _fits_host(fit, spec, device):
            return _with_budgets(fit, spec, device, wanted)
    return _with_budgets(_fit_with_ram(spec, device, wanted), spec, device, wanted)


def _preferred_fits(spec: RunSpec, device: Device, wanted: Preferences) -> Iterator[Fit]:
    """Yields the fits down to `smallest_fit`, with all sizes of a precision before a lower one.

    Offloading comes before 4 bits, because it costs only time, and only in long passes.
    """
    preferred_size = wanted.micro_batch_size or _useful_size(spec, device)
    size = min(preferred_size, _size_max(spec, device))
    fallbacks = _fallbacks(spec, wanted, device.traits)
    for precision in (wanted.precision or device.fastest, *fallbacks):
        fit: Fit | None = Fit(precision, size, bool(wanted.gradient_checkpointing))
        while fit:
            yield _as_wanted(fit, spec, wanted)
            fit = fit.smaller()
        if precision in fallbacks[:-1]:
            yield from offloaded_fits(spec, wanted.in_precision(precision), device.traits)


def _fit_with_ram(spec: RunSpec, device: Device, wanted: Preferences) -> Fit:
    """Returns the fit for a device on which even `smallest_fit` leaves no memory spare.

    The candidates are the first fit that the GPU holds, for which the node was admitted, and the
    lower ones that leave RAM spare. Those that also leave `RESERVED_VRAM_BYTES` free are preferred.
    Among those, a fit without streaming is preferred, because streaming slows every pass.
    """
    traits = device.traits

    def within(fits: Sequence[Fit], num_bytes: int) -> list[Fit]:
        return [each for each in fits if learner_bytes(spec, each, traits) <= num_bytes]

    fits = [smallest_fit(spec, wanted, traits), *offloaded_fits(spec, wanted, traits)]
    admitted, *lower = within(fits, device.free_bytes) or fits
    affordable = [admitted, *(each for each in lower if _fits_host(each, spec, device))]
    with_reserve = within(affordable, device.free_bytes - RESERVED_VRAM_BYTES)
    fitting = with_reserve or within(affordable, device.free_bytes)
    unstreamed = [each for each in fitting if not each.num_streamed_layers]
    return _first_with_spare(unstreamed or fitting or affordable, spec, device)


def _after_failure(
    fit: Fit, spec: RunSpec, device: Device, wanted: Preferences, has_shrunk: bool
) -> Fit:
    """Returns the fit for a new learner, after one has run out of memory with this fit."""
    # Giving each checkpointed row a pass of its own is worth a restart only as a last resort.
    by_rows = replace(fit, checkpointed_budget=None, resident_budget=None)
    smaller = by_rows.smaller()
    lower = _next_rung(fit, spec, device, wanted) if has_shrunk or not smaller else None
    last_resort = min(fit, by_rows, key=lambda each: learner_bytes(spec, each, device.traits))
    return lower or smaller or last_resort


def _next_rung(fit: Fit, spec: RunSpec, device: Device, wanted: Preferences) -> Fit | None:
    """Returns the first fit that needs less memory than this one does for one row at a time.

    One more streamed layer would hardly help, so a rung has as many as leave memory spare.
    """
    traits = device.traits
    failed = replace(fit.without_budgets(), micro_batch_size=1, gradient_checkpointing=True)
    failed_bytes = learner_bytes(spec, failed, traits)
    device = replace(device, free_bytes=min(device.free_bytes, failed_bytes))
    lower = [
        each
        for each in _rungs(spec, wanted, traits)
        if _fits_host(each, spec, device) and learner_bytes(spec, each, traits) < failed_bytes
    ]
    if not lower:
        return None
    rung = _first_with_spare(lower, spec, device) if lower[0].num_streamed_layers else lower[0]
    return _with_budgets(rung, spec, device, wanted)


def _rungs(spec: RunSpec, wanted: Preferences, traits: DeviceTraits) -> Iterator[Fit]:
    """Yields the fits that only a new learner can change to, each for one row at a time."""
    for precision in _fallbacks(spec, wanted, traits):
        yield Fit(precision, 1, gradient_checkpointing=True)
        for fit in offloaded_fits(spec, wanted.in_precision(precision), traits):
            yield fit.at_most(1)


def _fits_host(fit: Fit, spec: RunSpec, device: Device) -> bool:
    return leaves_spare(offloaded_bytes(spec, fit, device.traits), device.host_bytes)


def _first_with_spare(fits: Sequence[Fit], spec: RunSpec, device: Device) -> Fit:
    """Returns the first fit that leaves memory spare on the device, or else the smallest."""
    for fit in fits:
        if leaves_spare(learner_bytes(spec, fit, device.traits), device.free_bytes):
            return fit
    return min(fits, key=lambda fit: learner_bytes(spec, fit, device.traits))


def _fallbacks(spec: RunSpec, wanted: Preferences, traits: DeviceTraits) -> list[Precision]:
    """Returns the one or two precisions that a node tries in turn if its fastest does not fit.

    A language model is quantized if that frees a good part of the memory. In RL, that is for the
    run to decide, so that all members generate and learn with the same base.
    """
    if wanted.precision or not spec.adapter:
        return [wanted.precision or "float32"]
    if spec.footprint and spec.footprint.base_is_4bit:
        return ["4bit"]
    is_suitable = spec.traits.has_sequences and not (spec.rl or config_sizes(spec).reads_weights)
    if wanted.may_quantize and spec.footprint and is_suitable:
        half_bytes = learner_bytes(spec, Fit(traits.half, 1, gradient_checkpointing=True), traits)
        packed_bytes = learner_bytes(spec, Fit("4bit", 1, gradient_checkpointing=True), traits)
        if packed_bytes < USABLE_SHARE * half_bytes:
            return ["4bit"] if skips_16_bits(traits) else [traits.half, "4bit"]
    return [traits.half]


def _for_rl(spec: RunSpec, wanted: Preferences) -> Preferences:
    """Overrides the preferences in RL: the run may fix the precision, and long rollouts need
    checkpointing."""
    if spec.loads_in_4bit:
        wanted = wanted.in_precision("4bit")
    if spec.traits.rolls_out and spec.data.sequence_length > RL_UNCHECKPOINTED_TOKENS_MAX:
        wanted = wanted.model_copy(update={"gradient_checkpointing": True})
    return wanted


def _as_wanted(fit: Fit, spec: RunSpec, wanted: Preferences) -> Fit:
    """Applies the preferences. A micro-batch beyond the spec's batch is taken only if it fits."""
    wanted_size = min(wanted.micro_batch_size or 1, spec.inner.batch_size)
    size = max(fit.micro_batch_size, wanted_size)
    checkpointing = wanted.gradient_checkpointing
    if checkpointing is None:
        checkpointing = fit.gradient_checkpointing
    return Fit(wanted.precision or fit.precision, size, checkpointing)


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
    num_tokens = _size_max(spec, device) * longest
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

    # The range starts at 1, so the number of sizes that fit is also the largest of them.
    num_tokens = bisect_left(range(1, useful.num_tokens + 1), True, key=is_too_large)
    return replace(useful, num_tokens=num_tokens) if num_tokens > useful.padding_tokens else None
