"""A fused packed pass for Llama, Mistral, Qwen2 and Qwen3, with less than half of the operations.

A decoding step spends most of its time launching operations, on a GPU and with a small model on a
CPU. This pass does the same math with fewer of them. Normalization is one operation, and so is
adding a LoRA term. Layers that share an input share the product with their A matrices, or without
an adapter, the product with their weights.

Weights that are joined become views of the joint tensor, so nothing is stored twice, and the pass
sees any in-place update of a parameter. A frozen base is neither joined nor read here. The learner
shares its memory, and its own modules know how it is stored, in 4 bits or on the host.

The logits differ from those of the ordinary pass only by rounding. The pass uses no CUDA graphs.

Shapes: T tokens of the pass, N wanted ones, E width, H query heads, K key-value heads, D head size,
I inputs and O outputs of a linear layer, R rank of an adapter.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import linear, rms_norm, silu
from transformers import PreTrainedModel

from p2pdiloco.models.presets import has_adapter
from p2pdiloco.rollout.cache import Rows
from p2pdiloco.rollout.packed import Packed, Segment, Window

LARGE = 1 << 18
"""A weight with this many elements does not stay in the CPU cache between steps."""

_ARCHITECTURES = ("LlamaForCausalLM", "MistralForCausalLM", "Qwen2ForCausalLM", "Qwen3ForCausalLM")

Pass = Callable[[Sequence[Segment], Rows, Sequence[int]], Tensor]
"""A forward pass. It returns the logits [N, V] at the wanted tokens, and stores the keys and values
of all tokens in the rows."""

type _Projections = Callable[[Tensor], Sequence[Tensor]]
"""Linear layers that share an input [T, I]. It returns the output [T, O] of each."""


def fused_pass(model: PreTrainedModel) -> Pass | None:
    """Returns the fused pass, or None if it would not compute this model. Joins weights."""
    dtypes = {each.dtype for each in model.parameters() if each.is_floating_point()}
    is_served = (
        type(model).__name__ in _ARCHITECTURES
        and model.config.hidden_act == "silu"
        and len(dtypes) == 1
        and _has_only_plain_lora(model)
    )
    return FusedLlama(model) if is_served else None


class FusedLlama:
    """The fused `Pass` over a whole model."""

    def __init__(self, model: PreTrainedModel) -> None:
        decoder = model.model
        is_frozen = has_adapter(model)
        self._embedding = decoder.embed_tokens
        self._rotary = decoder.rotary_emb
        self._layers = [_Layer(layer, is_frozen) for layer in decoder.layers]
        # As layers of the model, they get the hooks that report the progress of a slow pass.
        decoder.fused_layers = nn.ModuleList(self._layers)
        self._norm = _Norm(decoder.norm)
        self._head = _projections([model.lm_head], is_frozen)

    def __call__(self, segments: Sequence[Segment], rows: Rows, wanted: Sequence[int]) -> Tensor:
        packed = Packed(segments, rows)
        # A copy to a GPU waits for the work that is queued, so it comes before the layers.
        wanted_N = torch.tensor(wanted, dtype=torch.int64, device=rows.device)
        hidden_TE = self._embedding(packed.tokens_T)
        rotation = _Rotation(*self._rotary(hidden_TE, packed.positions_T[None]))
        for layer in self._layers:
            hidden_TE = layer(hidden_TE, packed, rotation)
        if len(wanted) < len(hidden_TE):
            hidden_TE = hidden_TE[wanted_N]
        [logits_NV] = self._head(self._norm(hidden_TE))
        return logits_NV


class _Layer(nn.Module):
    """One fused decoder layer. It owns no parameters."""

    def __init__(self, layer: Any, is_frozen: bool) -> None:
        super().__init__()
        attention = layer.self_attn
        mlp = layer.mlp
        self._index: int = attention.layer_idx
        self._head_size: int = attention.head_dim
        self._scaling: float = attention.scaling
        self._window = _window_of(attention)
        self._before_attention = _Norm(layer.input_layernorm)
        self._before_mlp = _Norm(layer.post_attention_layernorm)
        self._head_norms = None
        if hasattr(attention, "q_norm"):
            self._head_norms = _Norm(attention.q_norm), _Norm(attention.k_norm)
        self._qkv = _projections([attention.q_proj, attention.k_proj, attention.v_proj], is_frozen)
        self._output = _projections([attention.o_proj], is_frozen)
        self._gate_up = _projections([mlp.gate_proj, mlp.up_proj], is_frozen)
        self._down = _projections([mlp.down_proj], is_frozen)

    def forward(self, hidden_TE: Tensor, packed: Packed, rotation: _Rotation) -> Tensor:
        attended_THD = self._attend(self._before_attention(hidden_TE), packed, rotation)
        [added_TE] = self._output(attended_THD.flatten(1))
        hidden_TE = added_TE.add_(hidden_TE)
        gate, up = self._gate_up(self._before_mlp(hidden_TE))
        [added_TE] = self._down(silu(gate).mul_(up))
        return added_TE.add_(hidden_TE)

    def _attend(self, normed_TE: Tensor, packed: Packed, rotation: _Rotation) -> Tensor:
        shape = len(normed_TE), -1, self._head_size
        query_THD, key_TKD, value_TKD = (each.view(shape) for each in self._qkv(normed_TE))
        if self._head_norms is not None:
            query_norm, key_norm = self._head_norms
            query_THD = query_norm(query_THD)
            key_TKD = key_norm(key_TKD)
        query_THD, key_TKD = rotation(query_THD, key_TKD)
        return packed.attend(
            self._index, query_THD, key_TKD, value_TKD, self._scaling, self._window
        )


def _window_of(attention: Any) -> Window | None:
    """Returns a layer's sliding window. Mistral has one for all layers, and Qwen one for each."""
    holder = attention.config if type(attention).__name__ == "MistralAttention" else attention
    size: int | None = getattr(holder, "sliding_window", None)
    return None if size is None else Window(size)


class _Rotation:
    """The rotary position embedding of one pass, which turns the two halves of each head."""

    def __init__(self, cos_1TD: Tensor, sin_1TD: Tensor) -> None:
        low, high = sin_1TD[0, :, None].chunk(2, dim=-1)
        self._cos_T1D = cos_1TD[0, :, None]
        self._signed_sin_T1D = torch.cat((-low, high), dim=-1)

    def __call__(self, query_THD: Tensor, key_TKD: Tensor) -> Sequence[Tensor]:
        heads = torch.cat((query_THD, key_TKD), dim=1)
        low, high = heads.chunk(2, dim=-1)
        swapped = torch.cat((high, low), dim=-1)
        heads.mul_(self._cos_T1D).addcmul_(swapped, self._signed_sin_T1D)
        return heads.split_with_sizes((query_THD.shape[1], key_TKD.shape[1]), dim=1)


class _Norm:
    """An RMS normalization in one call."""

    def __init__(self, norm: Any) -> None:
        self._weight: Tensor = norm.weight
        self._epsilon: float = norm.variance_epsilon

    def __call__(self, values: Tensor) -> Tensor:
        return rms_norm(values, self._weight.shape, self._weight, self._epsilon)


def _projections(layers: Sequence[Any], is_frozen: bool) -> _Projections:
    are_plain = all(type(each) is nn.Linear and "forward" not in vars(each) for each in layers)
    return _Joined(layers) if are_plain and not is_frozen else _Adapted(layers)


class _Joined:
    """Trained `_Projections`, computed as one product."""

    def __init__(self, layers: Sequence[nn.Linear]) -> None:
        self._sizes = [layer.out_features for layer in layers]
        self._weight_OI = _joined([layer.weight for layer in layers])
        biases = [layer.bias for layer in layers if layer.bias is not None]
        self._bias_O = _joined(biases) if biases else None

    def __call__(self, inputs_TI: Tensor) -> Sequence[Tensor]:
        return _split(linear(inputs_TI, self._weight_OI, self._bias_O), self._sizes)


class _Adapted:
    """`_Projections` that call the base's own modules, and add the terms of any LoRA adapters."""

    def __init__(self, layers: Sequence[Any]) -> None:
        self._bases = [getattr(layer, "base_layer", layer) for layer in layers]
        self._loras = {
            index: _lora_of(layer) for index, layer in enumerate(layers) if hasattr(layer, "lora_A")
        }
        a_matrices = [lora.a_RI for lora in self._loras.values()]
        self._ranks = [len(a_RI) for a_RI in a_matrices]
        self._a_IR = _joined(a_matrices).t() if a_matrices else None

    def __call__(self, inputs_TI: Tensor) -> Sequence[Tensor]:
        # Only a 4-bit layer has a hook, and looking for hooks slows down a small model on a CPU.
        outputs: list[Tensor] = [
            base.forward(inputs_TI) if type(base) is nn.Linear else base(inputs_TI)
            for base in self._bases
        ]
        if self._a_IR is not None:
            parts = _split(inputs_TI.mm(self._a_IR), self._ranks)
            for (index, lora), part_TR in zip(self._loras.items(), parts, strict=True):
                outputs[index].addmm_(part_TR, lora.b_RO, alpha=lora.scale)
        return outputs


class _Lora(NamedTuple):
    """A layer's LoRA adapter, which adds `scale * inputs @ a.T @ b` to its outputs."""

    a_RI: nn.Parameter
    b_RO: Tensor
    scale: float


def _lora_of(layer: Any) -> _Lora:
    [(name, scale)] = layer.scaling.items()
    weight_OR = layer.lora_B[name].weight
    b_RO = weight_OR.data.t().contiguous()  # A CPU multiplies by long rows faster.
    weight_OR.data = b_RO.t()
    return _Lora(layer.lora_A[name].weight, b_RO, scale)


def _has_only_plain_lora(model: PreTrainedModel) -> bool:
    """Returns whether the model has no adapter, or a single plain LoRA."""
    configs = list(getattr(model, "peft_config", {}).values())
    variants = ("lora_bias", "modules_to_save", "target_parameters")
    return (
        len(configs) <= 1
        and all(config.peft_type == "LORA" for config in configs)
        and not any(getattr(config, name) for config in configs for name in variants)
        and not any(getattr(layer, "lora_variant", None) for layer in model.modules())  # DoRA
    )


def _split(joint: Tensor, sizes: Sequence[int]) -> Sequence[Tensor]:
    return [joint] if len(sizes) == 1 else joint.split_with_sizes(sizes, dim=1)


def _joined(weights: Sequence[Tensor]) -> Tensor:
    """Concatenates the weights, and makes each a view of the result."""
    parts = [weight.data for weight in weights]
    joint = _column_major(parts[0] if len(parts) == 1 else torch.cat(parts))
    views = joint.split_with_sizes([len(part) for part in parts])
    for weight, view in zip(weights, views, strict=True):
        weight.data = view
    return joint


def _column_major(weight_OI: Tensor) -> Tensor:
    """Stores a large matrix column-major on a CPU, which makes products with 4 to 48 rows up to
    twice as fast (measured with MKL, on the shapes of SmolLM2-135M)."""
    if weight_OI.numel() < LARGE or not weight_OI.is_cpu:
        return weight_OI
    return weight_OI.t().contiguous().t()
