"""An inner loop for LoRA on a tiny Llama, whose usual step would be mostly Python.

Its pass bypasses the modules, and takes all examples as one row. A test compares its gradient with
that of `InnerLoop`.

Shapes: S tokens, T targets, D the width, H heads, E a head's width, V the vocabulary.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from p2pdiloco.data.records import Example
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.packing import Row


class SmallLlamaLoop(InnerLoop):
    """Replaces only the pass. The batches, clipping, optimizer and schedule are the product's."""

    def _draw(self) -> Sequence[Row]:
        return self._next_examples(self._batch_factor * self._spec.step_examples)

    def _accumulate(self, examples: Sequence[Row]) -> float:
        loss = _loss(self.model, [example for row in examples for example in row])
        torch.autograd.backward(loss)
        return loss.item()


def _loss(model: Any, examples: Sequence[Example]) -> Tensor:
    inputs_s = _joined([each.tokens[:-1] for each in examples])
    labels_s = _joined([each.tokens[1:] for each in examples])
    is_target_s = _joined([each.is_target[1:] for each in examples])
    positions_s = _joined([np.arange(len(each.tokens) - 1) for each in examples])
    llama = model.model
    attend = _Attention(positions_s, llama.rotary_emb.inv_freq)
    hidden = llama.embed_tokens.weight[inputs_s]
    for layer in llama.layers:
        hidden = hidden + attend(layer.self_attn, _norm(layer.input_layernorm, hidden))
        if layer is llama.layers[-1]:
            hidden = hidden[is_target_s]
        hidden = hidden + _feed_forward(layer.mlp, _norm(layer.post_attention_layernorm, hidden))
    logits_tv = functional.linear(_norm(llama.norm, hidden), model.lm_head.weight)
    return functional.cross_entropy(logits_tv, labels_s[is_target_s])


class _Attention:
    """Causal attention within each example of a row."""

    def __init__(self, positions_s: Tensor, frequencies: Tensor) -> None:
        example_s = (positions_s == 0).cumsum(0)
        self._mask_ss = (example_s[:, None] == example_s).tril()
        angles = positions_s[:, None] * frequencies
        self._cos_se = angles.cos().repeat(1, 2)
        self._sin_se = torch.cat([-angles.sin(), angles.sin()], 1)

    def __call__(self, module: Any, hidden_sd: Tensor) -> Tensor:
        shape = (1, len(hidden_sd), -1, module.head_dim)
        query, key, value = (
            _linear(layer, hidden_sd).view(shape).transpose(1, 2)
            for layer in (module.q_proj, module.k_proj, module.v_proj)
        )
        mixed_hse = functional.scaled_dot_product_attention(
            self._rotated(query), self._rotated(key), value, self._mask_ss
        )
        return _linear(module.o_proj, mixed_hse.transpose(1, 2).reshape_as(hidden_sd))

    def _rotated(self, heads_hse: Tensor) -> Tensor:
        swapped_hse = heads_hse.roll(heads_hse.shape[-1] // 2, -1)
        return heads_hse * self._cos_se + swapped_hse * self._sin_se


def _feed_forward(module: Any, hidden: Tensor) -> Tensor:
    gate = functional.silu(_linear(module.gate_proj, hidden))
    return _linear(module.down_proj, gate * _linear(module.up_proj, hidden))


def _linear(layer: Any, inputs: Tensor) -> Tensor:
    factors = layer.lora_B["default"].weight, layer.lora_A["default"].weight
    weight = torch.addmm(layer.base_layer.weight, *factors, alpha=layer.scaling["default"])
    return functional.linear(inputs, weight)


def _norm(layer: Any, hidden: Tensor) -> Tensor:
    return functional.rms_norm(hidden, layer.weight.shape, layer.weight, layer.variance_epsilon)


def _joined(arrays: Sequence[Any]) -> Tensor:
    return torch.from_numpy(np.concatenate(arrays))
