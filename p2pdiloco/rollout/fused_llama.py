"""A fused packed pass for Llama: the same math in a third of the calls.

A small model spends most of a step in the layers' Python code, not in arithmetic. For the most
common architecture (`model_type` "llama", as in the presets and most checkpoints), this pass calls
the same kernels without the modules. Normalization is one call. Queries, keys and values are one
matrix product, as are the gate and up projections.

The weights become views of joint tensors, so nothing is stored twice, and the pass sees any
in-place update of a parameter. LoRA matrices are joined in the same way. A frozen base is not
joined, because the learner shares its memory.

The logits differ from the modules' only in the last bits. `lean_pass` returns None for any model
that it does not recognize exactly.

Shapes: T tokens of the pass, N wanted ones, E width, H query heads, K key-value heads, D head size.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import linear, rms_norm, silu
from transformers import LlamaForCausalLM, PretrainedConfig, PreTrainedModel

from p2pdiloco.models.presets import has_adapter
from p2pdiloco.rollout.packed import Packed, Segment
from p2pdiloco.rollout.prepacked import Matrix
from p2pdiloco.rollout.rows import Rows

LARGE = 1 << 18
"""A weight with this many elements does not stay in the CPU cache between steps."""

Pass = Callable[[Sequence[Segment], Rows, Sequence[int]], Tensor]
"""A forward pass. It returns the logits [N, V] at the wanted tokens, and stores the keys and values
of all tokens in the rows."""


def lean_pass(model: PreTrainedModel) -> Pass | None:
    """Returns the fused pass for a Llama, with or without LoRA. Joins weights in place."""
    config = model.config
    plain = (
        type(model) is LlamaForCausalLM
        and type(model.lm_head) is nn.Linear
        and type(model.model.embed_tokens) is nn.Embedding
        and _has_only_plain_lora(model)
        and config.hidden_act == "silu"
        and not config.attention_bias
        and not config.mlp_bias
    )
    return FusedLlama(model) if plain else None


class FusedLlama:
    """The fused `Pass` over a whole Llama model."""

    def __init__(self, model: PreTrainedModel) -> None:
        decoder = model.model
        self._rotary = decoder.rotary_emb
        head = _weight(model.lm_head)
        is_frozen = has_adapter(model)
        if not is_frozen:
            head.data = _column_major(head.data)
        self._embedding = _weight(decoder.embed_tokens)
        self._layers = [_Layer(layer, model.config, is_frozen) for layer in decoder.layers]
        self._norm = _Norm(decoder.norm, model.config)
        self._head = Matrix(head)
        self.matrices = [matrix for layer in self._layers for matrix in layer.matrices]
        self.matrices.append(self._head)

    def __call__(self, segments: Sequence[Segment], rows: Rows, wanted: Sequence[int]) -> Tensor:
        packed = Packed(segments, rows)
        hidden_TE = self._embedding[packed.tokens_T]
        cos_1TD, sin_1TD = self._rotary(hidden_TE, packed.positions_T[None])
        turns = cos_1TD[0, :, None], sin_1TD[0, :, None]
        for index, layer in enumerate(self._layers):
            hidden_TE = layer(hidden_TE, packed, index, turns)
        if len(wanted) < len(hidden_TE):
            hidden_TE = hidden_TE[torch.tensor(wanted, dtype=torch.int64, device=rows.device)]
        return self._head(self._norm(hidden_TE))


class _Layer:
    """One fused decoder layer. `turns` are the cosines and sines of the rotary embedding."""

    def __init__(self, layer: nn.Module, config: PretrainedConfig, is_frozen: bool) -> None:
        attention = layer.get_submodule("self_attn")
        mlp = layer.get_submodule("mlp")
        self._head_size: int = (
            getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
        )
        self._num_queries: int = config.num_attention_heads
        self._num_turned: int = config.num_attention_heads + config.num_key_value_heads
        self._before_attention = _Norm(layer.get_submodule("input_layernorm"), config)
        self._before_mlp = _Norm(layer.get_submodule("post_attention_layernorm"), config)
        self._qkv = _Projection(is_frozen, attention, "q_proj", "k_proj", "v_proj")
        self._output = _Projection(is_frozen, attention, "o_proj")
        self._gate_up = _Projection(is_frozen, mlp, "gate_proj", "up_proj")
        self._down = _Projection(is_frozen, mlp, "down_proj")
        projections = self._qkv, self._output, self._gate_up, self._down
        self.matrices = [matrix for projection in projections for matrix in projection.matrices]

    def __call__(
        self, hidden_TE: Tensor, packed: Packed, index: int, turns: tuple[Tensor, Tensor]
    ) -> Tensor:
        num_tokens = len(hidden_TE)
        joint = self._qkv(self._before_attention(hidden_TE))
        joint_THD = joint.view(num_tokens, -1, self._head_size)
        turned_THD = _rotate(joint_THD[:, : self._num_turned], *turns)
        attended_THD = packed.attend(
            index,
            turned_THD[:, : self._num_queries],
            turned_THD[:, self._num_queries :],
            joint_THD[:, self._num_turned :],
            self._head_size**-0.5,
        )
        hidden_TE = hidden_TE + self._output(attended_THD.reshape(num_tokens, -1))
        gate, up = self._gate_up(self._before_mlp(hidden_TE)).chunk(2, dim=-1)
        return hidden_TE + self._down(silu(gate) * up)


class _Projection:
    """Linear layers that share an input, computed as one product, plus two for all LoRA terms."""

    def __init__(self, is_frozen: bool, parent: nn.Module, *names: str) -> None:
        layers = [parent.get_submodule(name) for name in names]
        bases = [_weight(getattr(layer, "base_layer", layer)) for layer in layers]
        weights: Sequence[Tensor] = bases if is_frozen else [_joined(bases)]
        self.matrices = [Matrix(weight) for weight in weights]
        starts = accumulate(map(len, bases), initial=0)
        adapted = []
        for start, layer in zip(starts, layers, strict=False):
            lora = _lora_of(layer)
            if lora is not None:
                adapted.append((start, lora))
        self._low_rank: tuple[Tensor, Tensor, float] | None = None
        if adapted:
            a = _joined([lora.a for _start, lora in adapted])
            b = a.new_zeros(len(a), sum(map(len, bases))).t()
            column = 0
            for start, lora in adapted:
                block = b[start : start + len(lora.b), column : column + len(lora.a)]
                lora.b.data = block.copy_(lora.b.data)
                column += len(lora.a)
            self._low_rank = a, b.t(), adapted[0][1].scale

    def __call__(self, inputs: Tensor) -> Tensor:
        parts = [matrix(inputs) for matrix in self.matrices]
        outputs = parts[0] if len(parts) == 1 else torch.cat(parts, dim=-1)
        if self._low_rank is None:
            return outputs
        a, b, scale = self._low_rank
        return outputs.addmm_(linear(inputs, a), b, alpha=scale)


class _Lora(NamedTuple):
    """A layer's LoRA adapter, which adds `scale * b @ a` to its weight."""

    a: nn.Parameter
    b: nn.Parameter
    scale: float


def _lora_of(layer: nn.Module) -> _Lora | None:
    scales: dict[str, float] = getattr(layer, "scaling", {})
    if not (scales and hasattr(layer, "lora_A")):
        return None
    [(name, scale)] = scales.items()
    a, b = (_weight(layer.get_submodule(f"lora_{half}.{name}")) for half in "AB")
    return _Lora(a, b, scale)


def _has_only_plain_lora(model: PreTrainedModel) -> bool:
    """Returns whether any adapter is a plain LoRA, in the precision of its base model."""
    configs = list(getattr(model, "peft_config", {}).values())
    variants = ("use_dora", "lora_bias", "rank_pattern", "alpha_pattern", "modules_to_save")
    return (
        len(configs) <= 1
        and all(config.peft_type == "LORA" for config in configs)
        and not any(getattr(config, name) for config in configs for name in variants)
        and len({parameter.dtype for parameter in model.parameters()}) == 1
    )


class _Norm:
    """An RMS normalization in one call."""

    def __init__(self, norm: nn.Module, config: PretrainedConfig) -> None:
        self._weight = _weight(norm)
        self._epsilon: float = config.rms_norm_eps

    def __call__(self, hidden_TE: Tensor) -> Tensor:
        return rms_norm(hidden_TE, self._weight.shape, self._weight, self._epsilon)


def _rotate(heads_THD: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Applies the rotary position embedding to the two halves of each head."""
    low, high = heads_THD.chunk(2, dim=-1)
    return heads_THD * cos + torch.cat((-high, low), dim=-1) * sin


def _weight(module: nn.Module) -> nn.Parameter:
    return module.get_parameter("weight")


def _joined(weights: Sequence[nn.Parameter]) -> Tensor:
    """Concatenates the weights, and makes each a view of the result."""
    joint = _column_major(torch.cat([weight.data for weight in weights]))
    ends = list(accumulate(len(weight) for weight in weights))
    for weight, end in zip(weights, ends, strict=True):
        weight.data = joint[end - len(weight) : end]
    return joint


def _column_major(weight_NK: Tensor) -> Tensor:
    """Stores a large matrix column-major, which makes products with 4 to 48 rows up to twice as
    fast (measured with MKL, on the shapes of SmolLM2-135M)."""
    if weight_NK.numel() < LARGE:
        return weight_NK
    return weight_NK.t().contiguous().t()
