"""Describes a learner's *fit*, and estimates its memory. `ladder.py` chooses the fit.

A fit is a precision, a micro-batch size, gradient checkpointing, and what a GPU leaves in RAM. Each
node has its own. A lower precision rounds the gradient, and the rest does not change it, except
under batch normalization. The estimate is computed from the spec alone, so a node knows its needs
before it downloads anything.

The estimate adds the training state (weights, gradients and moments) to the peak of one
micro-batch's forward and backward pass, and includes a frozen base model or vision tower. It relies
on the spec's `Footprint`, which the run's owner has measured.

`learner_bytes` is the entry point. It takes a pass's peak from the owner's measurements if the
footprint has those (`_largest_pass_bytes`), and otherwise from its bytes per token
(`_estimated_bytes`). A factor of 4 or 2 is the size of a value in float32 or in 16 bits. `traits`
describes the device, and `spec.traits` the task.
"""

import sys
from dataclasses import dataclass, replace
from typing import Literal

from pydantic import BaseModel, ConfigDict

from p2pdiloco.models.hardware.devices import CPU, HALVES, DeviceTraits, FloatType
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.registry import OPTIMIZERS
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import listed
from p2pdiloco.spec.genesis import Cost, PassMemory

Precision = Literal["float32", "bf16", "fp16", "4bit"]
"""`bf16`, `fp16`: products and the frozen base in that type; `4bit`: the base's linear layers and
experts in NF4, and its embedding and head in 16 bits. What is trained is always in float32."""

BF16_MIN_PARAMETERS = 5_000_000
"""Below this many parameters bf16 autocast is no faster."""

NF4_BYTES_PER_PARAMETER = 0.57
"""The size of a parameter in NF4: four bits, and a float32 scale for every 64 parameters."""
DOUBLE_NF4_BYTES_PER_PARAMETER = 0.516
"""The size under double quantization, whose scales have 8 bits. Experts always have it."""
DECODED_TOKENS_MAX = 256
"""The most tokens of a rollout worker's decoding step, drafts included. Memory is planned for their
logits, which take 0.3 GB with a vocabulary of 150,000."""
UNPACKED_VALUES = 1 << 26
"""The most values of experts that are dequantized at once, unless a single expert has more."""

HALF_BASE_SHARE = 0.6
"""The activations of a base in 16 bits, as a share of those in float32. Norms keep float32."""
AUTOCAST_SHARE = 0.75
"""The activations of float32 weights under autocast, as a share of those in float32. The residual
stream keeps float32 too."""

LOGIT_COPIES = 3
"""The tensors of the logits' size in the loss's backward pass: log-probabilities and two gradients.
"""

ATTENTION_GRADIENTS = 2
"""The matrices that unfused attention adds in its backward pass, each as large as one layer's
attention weights."""

MASKED_TOKENS_MAX = 8192
"""The widest packed row or prefix tree whose attention may need a mask on a GPU."""
MASK_BYTES_PER_PAIR = 5
"""The most that a mask takes for a pair of tokens: a boolean, and attention's copy in float32."""

RECOMPUTED_MARGIN = 1.1
"""The margin on the peak memory of a checkpointed pass.

A device's kernels make temporary tensors that the CPU's do not. They matter where a single layer
takes most of a pass's memory.
"""

USABLE_SHARE = 0.85
"""The share of free memory that a plan takes where it has a choice: allocators waste the rest."""
RESERVED_VRAM_BYTES = 300_000_000
"""The free VRAM that a learner leaves alone if any fit allows that. It is for the desktop, and for
the kernels that the driver loads on their first use, outside of torch's allocator."""

CPU_MICRO_BATCH_TOKENS = 512
"""The most tokens in a micro-batch for each CPU thread, which gains no speed from more."""

LOGIT_CHUNK_VALUES = 1 << 25
"""The most logits that the loss of text and chats computes at once: 223 tokens of a vocabulary of
150,000. It holds three float32 tensors of that size, 0.4 GB, however large the micro-batch is."""

BATCH_TOKENS_MAX = 8192
"""The most tokens in a forward pass of an RL run with a new model, which is small."""
GROUP_TOKENS_MAX = 2048
"""The most tokens in such a pass with a pretrained model, counted before prefixes are merged."""

RL_UNCHECKPOINTED_TOKENS_MAX = 2048
"""The longest RL trajectory without gradient checkpointing, which costs a second forward pass."""

CPU_MICRO_BATCH_BYTES = 256_000_000
"""The most activations of a micro-batch of images for each CPU thread. That is two images of
ViT-Base, or a small model's whole batch."""

TOWER_CACHE_BYTES = 500_000_000
"""The host memory in which a learner keeps the tower's output for later epochs. It holds 3,300
pictures of SmolVLM-256M in float32, or 380 of Gemma 3 4B in 16 bits."""

BATCH_NORM_IMAGES_MIN = 16
"""The fewest images in a micro-batch under batch normalization, whose statistics get noisy with
fewer. Only a lack of memory or the machine's owner can lower the size further."""


class Preferences(BaseModel):
    """The settings that the machine's owner has fixed; None leaves the choice to the node."""

    model_config = ConfigDict(frozen=True)

    precision: Precision | None = None
    micro_batch_size: int | None = None
    gradient_checkpointing: bool | None = None
    compiles: bool = False
    may_quantize: bool = True
    """False where the node cannot use a 4-bit base: without bitsandbytes, with shards or vLLM."""
    may_stream: bool = True
    """False on a node that also generates text."""

    def in_precision(self, precision: Precision) -> Preferences:
        return self.model_copy(update={"precision": precision})


@dataclass(frozen=True, slots=True)
class TokenBudget:
    """The most tokens, including padding, that fit one pass."""

    num_tokens: int
    row_tokens_max: int
    """The tokens of the run's longest example. No row counts as more, even with its padding."""
    padding_tokens: int = 0
    """The extra tokens that a row may cost, as in `PassMemory`."""
    pair_share: float = 0.0
    """The memory for a pair of tokens in a row, as a share of that for a token."""
    num_sequences: int = 1
    """The sequences that are joined in an example. In a plain pass each is a row of its own."""

    def num_rows(self, width: int) -> int:
        """Returns how many rows of this width fit the budget, which is 0 if even one does not."""
        return self.num_tokens // min(width + self.padding_tokens, self.row_tokens_max)

    def num_trees(self, width: int) -> int:
        """Returns how many prefix trees of this width fit the budget.

        A tree may be wider than the rows that the budget was planned for. Each token then has more
        pairs, and so costs more.
        """
        planned_width = min(self.num_tokens, self.row_tokens_max) // self.num_sequences
        growth = (1 + self.pair_share * width) / (1 + self.pair_share * planned_width)
        return int(self.num_tokens / (width * max(1.0, growth)))


@dataclass(frozen=True, slots=True)
class Fit:
    """A learner's precision, with the micro-batch size and checkpointing for its longest rows."""

    precision: Precision
    micro_batch_size: int
    gradient_checkpointing: bool = False
    budget: TokenBudget | None = None
    """If set, a pass takes more rows when they are shorter, and is checkpointed only if it exceeds
    this budget."""
    checkpointed_budget: TokenBudget | None = None
    """If set, a checkpointed pass may take several rows or a prefix tree. A row that exceeds even
    this budget takes a pass alone."""
    offloads_activations: bool = False
    """Whether a checkpointed pass keeps the layers' inputs in RAM."""
    num_streamed_layers: int = 0
    """The layers of a 4-bit base that stay in RAM, and are copied to the GPU for each use."""
    resident_budget: TokenBudget | None = None
    """If set, a checkpointed pass is offloaded only if it exceeds this budget."""

    def smaller(self) -> Fit | None:
        """Returns the fit to try after running out of memory, or None if this is the smallest.

        The micro-batch is halved down to one row. Checkpointing is then turned on, and the budget
        is halved. Last, the budgets are dropped, so that each row takes a checkpointed pass,
        which is offloaded if the fit allows that.
        """
        if self.micro_batch_size > 1:
            return self.at_most(self.micro_batch_size // 2)
        if self.checkpointed_budget:
            return replace(self, checkpointed_budget=None, resident_budget=None)
        if self.gradient_checkpointing:
            return replace(self, budget=None) if self.budget else None
        budget = self.budget
        if budget:
            budget = replace(budget, num_tokens=budget.num_tokens // 2)
        return replace(self, gradient_checkpointing=True, budget=budget)

    def without_budgets(self) -> Fit:
        return replace(self, budget=None, checkpointed_budget=None, resident_budget=None)

    def at_most(self, size: int) -> Fit:
        """Returns this fit, reduced to at most `size` of the longest rows."""
        if size >= self.micro_batch_size:
            return self

        def reduced(budget: TokenBudget | None) -> TokenBudget | None:
            return replace(budget, num_tokens=size * budget.row_tokens_max) if budget else None

        return replace(
            self,
            micro_batch_size=size,
            budget=reduced(self.budget),
            checkpointed_budget=reduced(self.checkpointed_budget),
        )


@dataclass(frozen=True, slots=True)
class Device:
    """The properties of the training device that a plan needs."""

    free_bytes: int
    fastest: Precision = "float32"
    cpu_threads: int | None = None
    """None for an accelerator."""
    traits: DeviceTraits = CPU
    prefix_tokens: int = 0
    """The usual length of the prefix that the learner's examples have in common."""
    host_bytes: int = sys.maxsize
    """The RAM that is free for offloaded activations and streamed layers."""
    tree_tokens: int = 0
    """The usual size of those of the learner's examples that are prefix trees, or 0 if none is."""

    @property
    def sharing_tokens(self) -> int:
        """The tokens that a pass needs for a common prefix or a tree, and for as many others."""
        return 2 * max(self.prefix_tokens, self.tree_tokens)


def leaves_spare(needed_bytes: float, free_bytes: float) -> bool:
    """Returns whether a need is small enough to be chosen although a smaller one would do."""
    return needed_bytes <= USABLE_SHARE * free_bytes


def learner_bytes(spec: RunSpec, fit: Fit, traits: DeviceTraits = CPU) -> int:
    """Returns the peak memory that a learner takes on its device.

    Activations count only if the run has a footprint, which says how large they are.

    The peak is reached either while the model loads, or during a pass.
    """
    streamed = _streamed_bytes(spec, fit)
    state = state_bytes(spec, fit.precision, traits) - streamed
    if spec.genesis is None or spec.footprint is None:
        return state
    measured = pass_memory(spec, fit.precision, traits)
    if measured:
        passes = _largest_pass_bytes(spec, fit, measured, traits)
        passes += _unpacked_bytes(spec, fit, traits)
    else:
        is_half = product_type(fit.precision, traits) in HALVES
        if is_half:
            state += 2 * spec.genesis.num_parameters  # autocast's copies
        passes = _estimated_bytes(spec, fit, is_half, traits)
    # A picture is encoded before the text's pass begins, so their peaks do not add up.
    passes = max(passes, _tower_pass_bytes(spec, fit.precision, traits))
    if traits.shares_host_memory:
        state += tower_cache_bytes(spec)
    # `on_host` covers the lookup tables, which never reach the device, and the embedding, which
    # leaves it only once the base is loaded.
    on_host = host_embedding_bytes(spec, fit.precision, traits)
    tables = min(on_host, 2 * config_sizes(spec).num_table_values)
    loading = state - tables
    if fit.precision == "4bit":
        # Loading holds the unquantized values that are arriving, but no adapter yet. Those are one
        # layer's experts in 16 bits, or one matrix in 16 bits with a copy to equalize its columns.
        arriving = 2 * spec.footprint.num_expert_parameters // max(1, config_sizes(spec).num_layers)
        if measured:
            arriving = max(arriving, 4 * _matrix_values(spec))
        loading = max(loading, frozen_bytes(spec, "4bit", traits) - streamed - tables + arriving)
    return max(loading, state + passes - on_host)


def offloaded_bytes(spec: RunSpec, fit: Fit, traits: DeviceTraits) -> int:
    """Returns the RAM that a fit's offloaded activations and streamed layers take."""
    streamed = _streamed_bytes(spec, fit)
    memory = pass_memory(spec, fit.precision, traits)
    if not (fit.offloads_activations and memory and spec.footprint):
        return streamed
    num_tokens = fit.micro_batch_size * spec.footprint.example_tokens_max
    if fit.checkpointed_budget:
        num_tokens = max(num_tokens, fit.checkpointed_budget.num_tokens)
    # All that a pass keeps is an upper bound, which also holds if layers have several inputs.
    return streamed + num_tokens * memory.checkpointed_kept.per_token


def state_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits = CPU) -> int:
    """Returns the part of `learner_bytes` that outlasts a pass: weights, gradients and moments."""
    assert spec.genesis, "a draft has no size yet"
    trained = spec.genesis.num_parameters * trained_bytes_per_parameter(spec)
    return trained + frozen_bytes(spec, precision, traits)


def trained_bytes_per_parameter(spec: RunSpec) -> int:
    """Returns the bytes for a weight and its gradient in float32, and for its optimizer state."""
    return 8 + int(OPTIMIZERS[spec.inner.optimizer].bytes_per_parameter)


def frozen_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits = CPU) -> int:
    """Returns the memory of the base under an adapter."""
    footprint = spec.footprint
    if footprint is None:
        return 0
    is_4bit = precision == "4bit"
    num_quantized = footprint.num_quantizable_parameters if is_4bit else 0
    num_in_experts = footprint.num_expert_parameters if is_4bit else 0
    num_unquantized = footprint.num_frozen_parameters - num_quantized - num_in_experts
    # Unquantized weights have the type of the products. A 4-bit base that computes in float32 still
    # keeps its embedding and head in 16 bits.
    if product_type(precision, traits) in HALVES:
        num_in_half = num_unquantized
    elif is_4bit:
        num_in_half = min(num_unquantized, config_sizes(spec).num_end_values)
    else:
        num_in_half = 0
    num_in_float32 = num_unquantized - num_in_half
    packed_bytes = _packed_bytes(spec, num_quantized, num_in_experts)
    return 4 * num_in_float32 + 2 * num_in_half + packed_bytes


def host_embedding_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits) -> int:
    """Returns the part of `frozen_bytes` that a learner keeps on the host instead of in VRAM."""
    sizes = config_sizes(spec)
    if precision != "4bit" or traits.shares_host_memory:
        return 0
    trained = spec.genesis.tensor_names if spec.genesis else []
    is_adapted = any("lora_embedding" in name for name in trained)
    stays_on_device = is_adapted or spec.rl or not sizes.has_own_head
    num_embedding_values = 0 if stays_on_device else sizes.vocabulary_size * sizes.width
    return 2 * (sizes.num_table_values + num_embedding_values)


def tower_cache_bytes(spec: RunSpec) -> int:
    """Returns the host memory for the outputs of a tower. `learner_bytes` includes it where the
    device shares that memory."""
    return TOWER_CACHE_BYTES if spec.footprint and spec.footprint.tower else 0


def stored_precision(spec: RunSpec) -> Precision:
    """Returns the precision in which a frozen language model is stored, judging by its files' size.

    The size cannot tell bf16 from fp16, so bf16 stands for both. All other models get float32.
    A base that the run has every node quantize counts as stored in 4 bits.
    """
    footprint = spec.footprint
    if not (spec.adapter and footprint and spec.traits.has_sequences):
        return "float32"
    if footprint.base_is_4bit or spec.loads_in_4bit:
        return "4bit"
    num_bytes = sum(file.num_bytes for file in listed(spec, "base/"))
    # Three bytes per parameter lie halfway between 16 bits and float32.
    return "bf16" if num_bytes < 3 * footprint.num_frozen_parameters else "float32"


def product_type(precision: Precision, traits: DeviceTraits) -> FloatType:
    """Returns the type in which matrices are multiplied."""
    return traits.precision if precision == "4bit" else precision


def rl_pass_tokens(spec: RunSpec) -> int:
    """Returns the most tokens that an RL learner takes at once, however much memory it has."""
    return BATCH_TOKENS_MAX if spec.model.checkpoint is None else GROUP_TOKENS_MAX


def rl_micro_batch_size(spec: RunSpec) -> int:
    """Returns the largest micro-batch of an RL run, in trajectories of the greatest length.

    A micro-batch takes more trajectories if they are shorter.
    """
    # This division rounds up.
    return -(-rl_pass_tokens(spec) // spec.data.sequence_length)


def pass_memory(spec: RunSpec, precision: Precision, traits: DeviceTraits) -> PassMemory | None:
    """Returns the owner's measurement of a pass for this precision and attention, if the run has
    one."""
    product = product_type(precision, traits)
    wanted = product in HALVES, product in traits.fuses_attention
    passes = spec.footprint.passes if spec.footprint else ()
    return next((each for each in passes if (each.is_half, each.is_fused) == wanted), None)


def _packed_bytes(spec: RunSpec, num_in_matrices: int, num_in_experts: int) -> int:
    """Returns the size of so many values in 4 bits. A 4-bit checkpoint keeps its own scales."""
    assert spec.footprint
    per_value = NF4_BYTES_PER_PARAMETER
    if spec.traits.has_sequences and not spec.footprint.base_is_4bit:
        per_value = DOUBLE_NF4_BYTES_PER_PARAMETER
    return int(num_in_matrices * per_value + num_in_experts * DOUBLE_NF4_BYTES_PER_PARAMETER)


def _streamed_bytes(spec: RunSpec, fit: Fit) -> int:
    """Returns the part of `frozen_bytes` that the streamed layers hold. A tower is not streamed."""
    footprint = spec.footprint
    if not (fit.num_streamed_layers and footprint):
        return 0
    num_in_tower = footprint.tower.num_parameters if footprint.tower else 0
    num_in_matrices = max(0, footprint.num_quantizable_parameters - num_in_tower)
    all_layers = _packed_bytes(spec, num_in_matrices, footprint.num_expert_parameters)
    return all_layers * fit.num_streamed_layers // config_sizes(spec).num_layers


def _largest_pass_bytes(spec: RunSpec, fit: Fit, memory: PassMemory, traits: DeviceTraits) -> int:
    """Returns the peak of the fit's passes: that of its longest rows, and those of its budgets."""
    assert spec.footprint
    peaks = []
    if fit.resident_budget:
        peaks.append(_measured_bytes(spec, memory, fit.resident_budget.num_tokens, True, traits))
    if fit.offloads_activations:
        memory = _reduced(memory, per_token=_layer_input_bytes(spec, memory))
    num_tokens = fit.micro_batch_size * spec.footprint.example_tokens_max
    if _has_unmasked_rows(spec, fit, memory, traits):
        unmasked = _reduced(memory, per_pair=MASK_BYTES_PER_PAIR)
        peaks.append(_measured_bytes(spec, unmasked, num_tokens, True, traits))
        num_tokens = MASKED_TOKENS_MAX
    peaks.append(_measured_bytes(spec, memory, num_tokens, fit.gradient_checkpointing, traits))
    for budget, checkpoints in ((fit.budget, False), (fit.checkpointed_budget, True)):
        if budget:
            peaks.append(_measured_bytes(spec, memory, budget.num_tokens, checkpoints, traits))
    return max(peaks)


def _layer_input_bytes(spec: RunSpec, memory: PassMemory) -> int:
    """Returns the size of one token's inputs to all layers, which offloading takes off the GPU.

    All layers count, although the one that is being recomputed has its input back on the GPU. That
    input is as large as the layer's output, which the measurement counts but a recomputation does
    not keep.
    """
    sizes = config_sizes(spec)
    bytes_per_value = 2 if memory.is_half and spec.adapter else 4
    return bytes_per_value * sizes.num_layers * sizes.width


def _has_unmasked_rows(spec: RunSpec, fit: Fit, memory: PassMemory, traits: DeviceTraits) -> bool:
    """Returns whether the longest example needs no mask, although the measurement includes one.

    An example beyond `MASKED_TOKENS_MAX` is neither packed nor in a tree, so its pass is causal.
    """
    assert spec.footprint
    is_alone = fit.micro_batch_size == 1 and spec.footprint.example_tokens_max > MASKED_TOKENS_MAX
    is_causal = not (config_sizes(spec).has_windows or spec.footprint.tower)
    is_fused = memory.checkpointed_peak.per_pair <= MASK_BYTES_PER_PAIR and traits.kind != "cpu"
    return fit.gradient_checkpointing and is_alone and is_causal and is_fused


def _reduced(memory: PassMemory, per_token: int = 0, per_pair: int = 0) -> PassMemory:
    """Returns the measurement with these bytes taken off the costs of a checkpointed pass."""

    def reduced(cost: Cost) -> Cost:
        return Cost(
            fixed=cost.fixed,
            per_token=max(0, cost.per_token - per_token),
            per_pair=max(0, cost.per_pair - per_pair),
        )

    costs = {
        "checkpointed_kept": reduced(memory.checkpointed_kept),
        "checkpointed_peak": reduced(memory.checkpointed_peak),
    }
    return memory.model_copy(update=costs)


def _measured_bytes(
    spec: RunSpec, memory: PassMemory, num_tokens: int, checkpoints: bool, traits: DeviceTraits
) -> int:
    """Returns the peak memory of a pass with rows of the greatest length, from a measurement.

    The peak is either in the loss or in a layer.
    """
    assert spec.footprint
    longest = min(num_tokens, spec.footprint.example_tokens_max)
    shape = num_tokens, longest // spec.traits.num_sequences
    if checkpoints:
        kept = memory.checkpointed_kept.of(*shape)
        peak = int(RECOMPUTED_MARGIN * memory.checkpointed_peak.of(*shape))
    else:
        kept = memory.kept.of(*shape)
        peak = memory.peak.of(*shape)
    # The allocator's waste grows with the activations, which under checkpointing are one layer's.
    activations = max(0, peak - kept) if checkpoints else kept
    waste = traits.heap_waste * activations
    return max(peak, kept + _head_bytes(spec, num_tokens)) + int(waste)


def _tower_pass_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits) -> int:
    """Returns the tower's peak memory for the largest picture. Unfused attention is in float32."""
    tower = spec.footprint.tower if spec.footprint else None
    if tower is None:
        return 0
    product = product_type(precision, traits)
    if product not in traits.fuses_attention:
        return tower.unfused_pass_bytes
    return int(tower.fused_pass_bytes * (HALF_BASE_SHARE if product in HALVES else 1))


def _unpacked_bytes(spec: RunSpec, fit: Fit, traits: DeviceTraits) -> int:
    """Returns the memory for dequantizing one matrix or one block of experts to 16 bits.

    If products are in float32, this includes a float32 copy. Streaming adds the 4-bit copy.
    """
    if fit.precision != "4bit" or not spec.footprint:
        return 0
    depth = max(1, config_sizes(spec).num_layers)
    block = min(UNPACKED_VALUES, spec.footprint.num_expert_parameters // depth)
    bytes_per_value = 2 if traits.precision in HALVES else 6
    num_values = max(_matrix_values(spec), block)
    arriving = _packed_bytes(spec, num_values, 0) if fit.num_streamed_layers else 0
    return bytes_per_value * num_values + arriving


def _matrix_values(spec: RunSpec) -> int:
    """Returns about the size of the largest matrix in 4 bits, which is one of an MLP's three."""
    assert spec.footprint
    return spec.footprint.num_quantizable_parameters // max(1, config_sizes(spec).num_layers) // 3


def _estimated_bytes(spec: RunSpec, fit: Fit, is_half: bool, traits: DeviceTraits) -> int:
    """Estimates a pass's peak from the bytes per token, for a run without measured passes."""
    assert spec.footprint
    sizes = config_sizes(spec)
    num_tokens = fit.micro_batch_size * spec.footprint.example_tokens_max
    layers = _activation_bytes(spec, fit, is_half) + _attention_bytes(spec, fit, traits)
    head = _head_bytes(spec, num_tokens)
    if not fit.gradient_checkpointing:
        return layers + int(traits.heap_waste * layers) + head
    layers -= _counted_twice_bytes(spec, fit, is_half, traits)
    # Under checkpointing, only each layer's input is still held when the loss is computed.
    inputs = min(layers, 4 * num_tokens * sizes.num_layers * sizes.width)
    return max(layers, inputs + head)  # the logits are gone when a layer is repeated


def _counted_twice_bytes(spec: RunSpec, fit: Fit, is_half: bool, traits: DeviceTraits) -> int:
    """Returns how much of unfused attention's gradients a checkpointed footprint already covers.

    That footprint includes one layer's activations a second time, as room for gradients. The MLP's
    gradients are freed before attention computes its own, so attention can use that room.
    """
    all_layers = _activation_bytes(spec, replace(fit, gradient_checkpointing=False), is_half)
    has_room = _activation_bytes(spec, fit, is_half) < all_layers
    if not has_room or product_type(fit.precision, traits) in traits.fuses_attention:
        return 0
    one_matrix = _attention_bytes(spec, fit, traits) // (1 + ATTENTION_GRADIENTS)
    one_layer = all_layers // max(1, config_sizes(spec).num_layers)
    return min(one_layer, ATTENTION_GRADIENTS * one_matrix)


def _activation_bytes(spec: RunSpec, fit: Fit, is_half: bool) -> int:
    """Returns the memory of the layers' activations for one micro-batch.

    The footprint counts float32 and includes all logits. This corrects both.
    """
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
    """Returns the memory of the loss for one chunk of logits.

    A trained head adds its gradient for that chunk, and the sum of those gradients.
    """
    num_logits = num_tokens * _logits_per_token(spec)
    sizes = config_sizes(spec)
    if num_logits <= LOGIT_CHUNK_VALUES:
        return 4 * LOGIT_COPIES * num_logits
    gradients = 0 if spec.adapter else 2 * sizes.vocabulary_size * sizes.width
    return 4 * (LOGIT_COPIES * LOGIT_CHUNK_VALUES + gradients)


def _logits_per_token(spec: RunSpec) -> int:
    """Returns the logits for each token in the footprint.

    An RL run has a loss of its own, whose logits its footprint leaves out.
    """
    return 0 if spec.traits.rolls_out else config_sizes(spec).vocabulary_size


def _attention_bytes(spec: RunSpec, fit: Fit, traits: DeviceTraits) -> int:
    """Returns the memory that grows with the square of the length, which the footprint leaves out.

    That is the weights of unfused attention, always in float32, or else the masks of packed rows.
    """
    assert spec.footprint
    sizes = config_sizes(spec)
    product = product_type(fit.precision, traits)
    length = spec.footprint.example_tokens_max if spec.traits.has_sequences else sizes.num_patches
    num_pairs = fit.micro_batch_size * length**2
    num_layers = min(1, sizes.num_layers) if fit.gradient_checkpointing else sizes.num_layers
    if product not in traits.fuses_attention:
        return 4 * num_pairs * sizes.num_heads * (num_layers + ATTENTION_GRADIENTS)
    packs_rows = spec.traits.marks_answers
    if not packs_rows:
        return 0
    bytes_per_pair = 2 if product in HALVES else 4
    return bytes_per_pair * num_pairs * num_layers
