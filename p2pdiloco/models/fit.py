"""Plans a learner's precision, micro-batch and gradient checkpointing.

Each node chooses for itself. Micro-batch and checkpointing leave the gradient as it is, except
under batch normalization; a lower precision rounds it. This is arithmetic on the spec alone, so a
node knows before it downloads.
"""

from dataclasses import dataclass, replace
from typing import Literal

from pydantic import BaseModel, ConfigDict

from p2pdiloco.models.config_sizes import config_sizes
from p2pdiloco.models.devices import CPU, HALVES, DeviceTraits, FloatType
from p2pdiloco.pacing.scaling import BATCH_FACTOR_MAX
from p2pdiloco.registry import OPTIMIZERS
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import listed

Precision = Literal["float32", "bf16", "fp16", "4bit"]
"""`bf16`, `fp16`: products and the frozen base in that type; `4bit`: the base's linear layers in
NF4, and its embedding and head in 16 bits. What is trained is always held in float32."""

NF4_BYTES_PER_PARAMETER = 0.57
"""Four bits, and a float32 scale for every 64."""

HALF_BASE_SHARE = 0.6
"""The activations of a base in 16 bits, as a share of those in float32. Norms keep float32."""
AUTOCAST_SHARE = 0.75
"""The same for float32 weights under autocast, where the residual stream keeps it too."""

LOGIT_COPIES = 3
"""The backward pass of the loss holds log-probabilities and two gradients of their size."""

ATTENTION_GRADIENTS = 2
"""The backward pass of unfused attention adds so many matrices of the size of a layer's weights."""

USABLE_SHARE = 0.85
"""The share of free memory that a plan takes where it has a choice: allocators waste the rest."""

CPU_MICRO_BATCH_TOKENS = 512
"""A CPU thread gains no speed from more tokens at once."""

LOGIT_CHUNK_VALUES = 1 << 25
"""The most logits that the loss of text and chats computes at once: 223 tokens of a vocabulary of
150,000. It holds three float32 tensors of that size, 0.4 GB, however large the micro-batch is."""

BATCH_TOKENS_MAX = 8192
"""Tokens per forward pass of an rl run with a new model, which is small."""
GROUP_TOKENS_MAX = 2048
"""The same for a pretrained model, counted before prefixes are merged."""

RL_UNCHECKPOINTED_TOKENS_MAX = 2048
"""Longer trajectories keep only the inputs of their layers, which costs a second forward pass."""

CPU_MICRO_BATCH_BYTES = 256_000_000
"""The corresponding limit for images, by their activations: two images of ViT-Base, or a small
model's batch."""

BATCH_NORM_IMAGES_MIN = 16
"""With fewer images at once, the statistics of batch normalization get noisy. Only a lack of memory
or the machine's owner goes below it."""


class Preferences(BaseModel):
    """The settings that the machine's owner has fixed; None leaves the choice to the node."""

    model_config = ConfigDict(frozen=True)

    precision: Precision | None = None
    micro_batch_size: int | None = None
    gradient_checkpointing: bool | None = None
    compiles: bool = False
    may_quantize: bool = True
    """False where the node cannot use 4 bits: without bitsandbytes, with shards or with vLLM."""


@dataclass(frozen=True, slots=True)
class Fit:
    """A learner's precision, micro-batch size and gradient checkpointing."""

    precision: Precision
    micro_batch_size: int
    gradient_checkpointing: bool = False

    def smaller(self) -> "Fit | None":
        """Returns the fit to try after running out of memory, or None if there is no smaller
        one."""
        if self.micro_batch_size > 1:
            return replace(self, micro_batch_size=self.micro_batch_size // 2)
        return None if self.gradient_checkpointing else replace(self, gradient_checkpointing=True)


@dataclass(frozen=True, slots=True)
class Device:
    """The properties of the training device that a plan needs."""

    free_bytes: int
    fastest: Precision = "float32"
    cpu_threads: int | None = None
    """None for an accelerator."""
    traits: DeviceTraits = CPU


def plan_fit(spec: RunSpec, device: Device, wanted: Preferences, num_failures: int = 0) -> Fit:
    """Returns the fastest fit that has room, else the smallest; one size smaller for each OOM."""
    wanted = _for_rl(spec, wanted)
    fit = _fastest_fit(spec, device, wanted)
    lower = _fallbacks(spec, wanted, device.traits)
    for _ in range(num_failures):
        fit = replace(fit, micro_batch_size=min(fit.micro_batch_size, spec.inner.batch_size))
        fit = fit.smaller() or replace(fit, precision=lower[-1 if fit.precision in lower else 0])
    return fit


def _fastest_fit(spec: RunSpec, device: Device, wanted: Preferences) -> Fit:
    size = min(wanted.micro_batch_size or _useful_size(spec, device), _size_max(spec, device))
    for precision in (wanted.precision or device.fastest, *_fallbacks(spec, wanted, device.traits)):
        fit: Fit | None = Fit(precision, size, bool(wanted.gradient_checkpointing))
        while fit:
            allowed = _as_wanted(fit, spec, wanted)
            if learner_bytes(spec, allowed, device.traits) <= USABLE_SHARE * device.free_bytes:
                return allowed
            fit = fit.smaller()
    return smallest_fit(spec, wanted, device.traits)


def smallest_fit(spec: RunSpec, wanted: Preferences, traits: DeviceTraits = CPU) -> Fit:
    """Returns the fit with the least memory among those that the owner allows."""
    wanted = _for_rl(spec, wanted)
    precision = _fallbacks(spec, wanted, traits)[-1]
    return _as_wanted(Fit(precision, 1, gradient_checkpointing=True), spec, wanted)


def _fallbacks(spec: RunSpec, wanted: Preferences, traits: DeviceTraits) -> list[Precision]:
    """Returns the one or two precisions that a node takes in turn if its fastest has no room.

    It quantizes a language model if that frees a good part of the memory. In an rl run others
    would then refuse its rollouts.
    """
    if wanted.precision or not spec.adapter:
        return [wanted.precision or "float32"]
    if spec.footprint and spec.footprint.base_is_4bit:
        return ["4bit"]
    is_suitable = spec.traits.has_sequences and not (spec.rl or config_sizes(spec).reads_weights)
    if wanted.may_quantize and spec.footprint and is_suitable:
        half, packed = (learner_bytes(spec, Fit(p, 1, True), traits) for p in (traits.half, "4bit"))
        if packed < USABLE_SHARE * half:
            return [traits.half, "4bit"]
    return [traits.half]


def learner_bytes(spec: RunSpec, fit: Fit, traits: DeviceTraits = CPU) -> int:
    """The memory that a learner takes on its device. Activations count only where the run has a
    manifest, which says how large they are."""
    state = state_bytes(spec, fit.precision, traits)
    if spec.genesis is None or spec.footprint is None:
        return state
    if is_half := product_type(fit.precision, traits) in HALVES:
        state += 2 * spec.genesis.num_parameters  # autocast's copies
    sizes, num_tokens = config_sizes(spec), fit.micro_batch_size * spec.footprint.example_tokens_max
    layers = _activation_bytes(spec, fit, is_half) + _attention_bytes(spec, fit, traits)
    head = _head_bytes(spec, num_tokens)
    passes = layers + int(traits.heap_waste * layers) + head
    if fit.gradient_checkpointing:
        inputs = min(layers, 4 * num_tokens * sizes.num_layers * sizes.width)
        passes = max(layers, inputs + head)  # the logits are gone when a layer is repeated
    # An embedding leaves the device only after the base is loaded, and the passes take its place.
    return state + max(0, passes - host_embedding_bytes(spec, fit.precision, traits))


def state_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits = CPU) -> int:
    """The part of `learner_bytes` that outlasts a pass: weights, gradients and moments."""
    assert spec.genesis, "a draft has no size yet"
    trained = spec.genesis.num_parameters * trained_bytes_per_parameter(spec)
    return trained + frozen_bytes(spec, precision, traits)


def trained_bytes_per_parameter(spec: RunSpec) -> int:
    """A weight and its gradient in float32, and the state of the run's optimizer."""
    return 8 + int(OPTIMIZERS[spec.inner.optimizer].bytes_per_parameter)


def frozen_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits = CPU) -> int:
    """The memory of the base under an adapter."""
    if (footprint := spec.footprint) is None:
        return 0
    quantized = footprint.num_quantizable_parameters if precision == "4bit" else 0
    others = footprint.num_frozen_parameters - quantized
    halves = min(others, config_sizes(spec).num_end_values) if precision == "4bit" else 0
    if product_type(precision, traits) in HALVES:
        halves = others
    return 4 * others - 2 * halves + int(quantized * NF4_BYTES_PER_PARAMETER)


def host_embedding_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits) -> int:
    """The part of `frozen_bytes` that a learner keeps on the host instead of on its card."""
    sizes = config_sizes(spec)
    if precision != "4bit" or traits.shares_host_memory or spec.rl or not sizes.has_own_head:
        return 0
    is_adapted = spec.genesis and any("lora_embedding" in n for n in spec.genesis.tensor_names)
    return 0 if is_adapted else 2 * sizes.vocabulary_size * sizes.width


def stored_precision(spec: RunSpec) -> Precision:
    """The precision that holds a frozen language model as it is stored, by the size of its files.
    So bf16 stands for fp16 too. Everything else is held in float32."""
    footprint = spec.footprint
    if not (spec.adapter and footprint and spec.traits.has_sequences) or spec.rolls_out_exactly:
        return "float32"
    if footprint.base_is_4bit:
        return "4bit"
    num_bytes = sum(file.num_bytes for file in listed(spec, "base/"))
    return "bf16" if num_bytes < 3 * footprint.num_frozen_parameters else "float32"


def product_type(precision: Precision, traits: DeviceTraits) -> FloatType:
    """Returns the type in which matrices are multiplied."""
    return traits.precision if precision == "4bit" else precision


def rl_pass_tokens(spec: RunSpec) -> int:
    """The most tokens that an rl learner takes at once, however much memory it has."""
    return BATCH_TOKENS_MAX if spec.model.checkpoint is None else GROUP_TOKENS_MAX


def rl_micro_batch_size(spec: RunSpec) -> int:
    """The largest micro-batch of an rl run. It counts trajectories of the greatest length, and
    takes more of those that are shorter."""
    return -(-rl_pass_tokens(spec) // spec.data.sequence_length)


def _for_rl(spec: RunSpec, wanted: Preferences) -> Preferences:
    """Returns the preferences of an rl run: float32 if its rollouts are exact, and checkpointing if
    they are long."""
    if spec.rolls_out_exactly:
        wanted = wanted.model_copy(update={"precision": "float32"})
    if spec.traits.rolls_out and spec.data.sequence_length > RL_UNCHECKPOINTED_TOKENS_MAX:
        wanted = wanted.model_copy(update={"gradient_checkpointing": True})
    return wanted


def _as_wanted(fit: Fit, spec: RunSpec, wanted: Preferences) -> Fit:
    """Applies the preferences. A micro-batch beyond the spec's batch is taken only if it fits."""
    size = max(fit.micro_batch_size, min(wanted.micro_batch_size or 1, spec.inner.batch_size))
    checkpointing = wanted.gradient_checkpointing
    return Fit(
        wanted.precision or fit.precision,
        size,
        fit.gradient_checkpointing if checkpointing is None else checkpointing,
    )


def _size_max(spec: RunSpec, device: Device) -> int:
    """The largest batch that the core may steer a learner to. A CPU has no use for it at once."""
    if spec.traits.rolls_out:
        return rl_micro_batch_size(spec)
    grows = spec.inner.autoscale and spec.footprint and device.traits != CPU
    return spec.inner.batch_size * (BATCH_FACTOR_MAX if grows else 1)


def _useful_size(spec: RunSpec, device: Device) -> int:
    if device.cpu_threads is None or spec.footprint is None or spec.traits.rolls_out:
        return _size_max(spec, device)
    if not spec.traits.has_sequences:
        least = BATCH_NORM_IMAGES_MIN if spec.genesis and spec.genesis.has_buffers else 1
        num_bytes = device.cpu_threads * CPU_MICRO_BATCH_BYTES
        return max(least, num_bytes // spec.footprint.activation_bytes_per_token)
    num_tokens = device.cpu_threads * CPU_MICRO_BATCH_TOKENS
    return max(1, num_tokens // spec.footprint.example_tokens_max)


def _activation_bytes(spec: RunSpec, fit: Fit, is_half: bool) -> int:
    """The layers' part of the footprint. That is in float32 and has all logits, as older nodes need
    it."""
    footprint = spec.footprint
    assert footprint
    per_token = footprint.activation_bytes_per_token
    if fit.gradient_checkpointing:
        per_token = footprint.checkpointed_bytes_per_token
    per_token = max(0, per_token - 4 * LOGIT_COPIES * _logits_per_token(spec))
    if is_half:
        per_token = int(per_token * (HALF_BASE_SHARE if spec.adapter else AUTOCAST_SHARE))
    return fit.micro_batch_size * footprint.example_tokens_max * per_token


def _head_bytes(spec: RunSpec, num_tokens: int) -> int:
    """A chunk of logits, and for a trained head that chunk's gradient and their sum."""
    num_logits, sizes = num_tokens * _logits_per_token(spec), config_sizes(spec)
    if num_logits <= LOGIT_CHUNK_VALUES:
        return 4 * LOGIT_COPIES * num_logits
    gradients = 0 if spec.adapter else 2 * sizes.vocabulary_size * sizes.width
    return 4 * (LOGIT_COPIES * LOGIT_CHUNK_VALUES + gradients)


def _logits_per_token(spec: RunSpec) -> int:
    """An rl run has a loss of its own, whose logits its footprint leaves out."""
    return 0 if spec.traits.rolls_out else config_sizes(spec).vocabulary_size


def _attention_bytes(spec: RunSpec, fit: Fit, traits: DeviceTraits) -> int:
    """What grows with the square of the length, which the footprint lacks: the weights of unfused
    attention, always in float32, or else the masks of packed rows."""
    assert spec.footprint
    sizes, product = config_sizes(spec), product_type(fit.precision, traits)
    length = spec.footprint.example_tokens_max if spec.traits.has_sequences else sizes.num_patches
    num_pairs = fit.micro_batch_size * length**2
    num_layers = min(1, sizes.num_layers) if fit.gradient_checkpointing else sizes.num_layers
    if product not in traits.fuses_attention:
        return 4 * num_pairs * sizes.num_heads * (num_layers + ATTENTION_GRADIENTS)
    packs = spec.traits.marks_answers
    return (2 if product in HALVES else 4) * num_pairs * num_layers if packs else 0
