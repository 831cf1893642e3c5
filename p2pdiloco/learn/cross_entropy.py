"""Computes a model's head and cross-entropy without holding all logits, in one of two ways.

`Head.mean_loss` takes chunks of tokens. Each chunk's gradient is computed together with its loss,
as Liger does (arXiv 2410.10989), so no product is computed twice.

`score_targets` takes blocks of the vocabulary, and needs a frozen head. On a CPU, whole logits cost
half as much again as the head's products, because each tensor of their size is fresh memory that no
cache holds. Running sums replace the softmax, as in FlashAttention (arXiv 2205.14135).

Both need a `Head`, which `head_of` finds by a probe. A head is *streamable* if it suits
`score_targets`, and a *sweep* is one run of that function over all blocks of the vocabulary.

Shapes: N targets, H hidden, V vocabulary, K tokens in a block of the vocabulary.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, softplus
from transformers import PreTrainedModel

from p2pdiloco.learn.pass_context import eval_mode
from p2pdiloco.models.fragment_tensors import is_sharded
from p2pdiloco.models.memory.fit import LOGIT_CHUNK_VALUES
from p2pdiloco.models.probes import PROBE_TOKENS

_TINY = 2.0**-20
"""An output of the head that is so small that a soft cap is still linear there."""
_HUGE = 2.0**30
"""An output of the head that is so large that a soft cap is flat there."""

BLOCK_TOKENS = 1024
"""The tokens in a block of the vocabulary, and the most targets in one sweep."""


@dataclass(frozen=True, slots=True)
class Head:
    """The last layer of a model, with its bias or adapter, and the steps that turn it into logits.

    The architecture keeps `vocabulary_size` columns of the layer's output, multiplies them by
    `scale`, and may apply a soft `cap`.
    """

    layer: torch.nn.Module
    vocabulary_size: int
    scale: float
    cap: float | None

    @property
    def chunk_tokens(self) -> int:
        return max(1, LOGIT_CHUNK_VALUES // self.vocabulary_size)

    def logits(self, outputs: Tensor) -> Tensor:
        """Turns the layer's outputs into the model's logits, in float32."""
        logits = outputs[..., : self.vocabulary_size].float()
        if self.cap is not None:
            return torch.tanh(logits * (self.scale / self.cap)) * self.cap
        return logits if self.scale == 1 else logits * self.scale

    def mean_loss(self, hidden_nh: Tensor, targets_n: Tensor) -> Tensor:
        """Returns the mean nats per target, given the layer's inputs.

        The result can be differentiated only once.
        """
        is_training = torch.is_grad_enabled()
        weights = [each for each in self.layer.parameters() if is_training and each.requires_grad]
        nats = []
        grad_hidden = []
        grad_weights: list[Tensor] = []
        for first in range(0, len(targets_n), self.chunk_tokens):
            chunk = slice(first, first + self.chunk_tokens)
            hidden = hidden_nh[chunk].detach().requires_grad_(is_training)
            loss = cross_entropy(self.logits(self.layer(hidden)), targets_n[chunk], reduction="sum")
            nats.append(loss.detach())
            if is_training:
                grad_hidden.append(_differentiate(loss, hidden, weights, sums=grad_weights))
        total = torch.stack(nats).sum()
        if is_training:
            gradients = [torch.cat(grad_hidden), *grad_weights]
            total = _Differentiated.apply(total, gradients, hidden_nh, *weights)
        return total / len(targets_n)


_HEADS: WeakKeyDictionary[torch.nn.Module, Head | None] = WeakKeyDictionary()


def head_of(model: torch.nn.Module) -> Head | None:
    """Returns the model's head, or None if the model computes its logits in another way.

    The first call runs a short pass, so all ranks of a sharded model must make it together.
    """
    layer = model.get_output_embeddings() if isinstance(model, PreTrainedModel) else None
    known = _HEADS.get(model)
    is_stale = known is not None and known.layer is not layer  # an adapter has wrapped the layer
    if model not in _HEADS or is_stale:
        _HEADS[model] = None if layer is None else _probe(model, layer)
    return _HEADS[model]


def is_streamable(head: Head) -> bool:
    """Returns whether the head is just a frozen float32 product on a CPU, with several blocks."""
    layer = head.layer
    if type(layer) is not torch.nn.Linear or "forward" in vars(layer):
        return False
    weight = layer.weight
    is_product = layer.bias is None and head.cap is None
    is_frozen_whole = not (weight.requires_grad or is_sharded(weight))
    is_float32 = weight.dtype == torch.float32 and not torch.is_autocast_enabled("cpu")
    is_large = head.vocabulary_size > BLOCK_TOKENS
    return weight.is_cpu and is_product and is_frozen_whole and is_float32 and is_large


def score_targets(head: Head, hidden_nh: Tensor, targets_n: Tensor) -> tuple[Tensor, Tensor]:
    """Returns each target's nats, and whether it is likelier than every other token."""
    sweep = _Sweep(head)
    chunks = zip(
        torch.split(hidden_nh, BLOCK_TOKENS), torch.split(targets_n, BLOCK_TOKENS), strict=True
    )
    nats, is_likeliest = zip(*(sweep(*chunk) for chunk in chunks), strict=True)
    return torch.cat(nats), torch.cat(is_likeliest)


@torch.no_grad()
def _probe(model: PreTrainedModel, layer: torch.nn.Module) -> Head | None:
    """Finds the head's scale and cap, by replacing the layer's output and reading the logits.

    The config cannot tell them, because the keys differ between architectures, and some values are
    constants in the code. The logit for `_TINY` shows the scale, and that for `_HUGE` the cap. The
    other outputs are a ramp, and the result is None unless a `Head` reproduces all their logits.
    """
    injected: list[Tensor] = []

    def replace(_layer: object, _inputs: object, outputs: Tensor) -> Tensor:
        ramp = torch.linspace(-64, 64, outputs.shape[-1])
        ramp[0] = _TINY
        ramp[1] = _HUGE
        injected.append(ramp.to(outputs.device).expand_as(outputs))
        return injected[-1].clone()

    tokens = torch.zeros(1, PROBE_TOKENS, dtype=torch.long, device=model.device)
    # In older versions of torch, autocast would keep the weights that it has cast in this pass.
    no_autocast = torch.autocast(model.device.type, enabled=False)
    with eval_mode(model), no_autocast, layer.register_forward_hook(replace):
        logits = model(input_ids=tokens, use_cache=False).logits.float()
    if [each.shape[:-1] for each in injected] != [tokens.shape]:
        return None
    at_tiny, at_huge = logits[0, 0, :2].tolist()
    scale = at_tiny / _TINY
    is_capped = at_huge < scale * _HUGE / 2
    head = Head(layer, logits.shape[-1], scale, cap=at_huge if is_capped else None)
    expected = head.logits(injected[0])
    is_reproduced = expected.shape == logits.shape and expected.allclose(logits, 1e-4)
    return head if is_reproduced else None


def _differentiate(
    loss: Tensor, hidden: Tensor, weights: Sequence[Tensor], sums: list[Tensor]
) -> Tensor:
    """Returns the gradient for `hidden`, and adds the gradients for the weights to `sums`."""
    grad_hidden, *grad_weights = torch.autograd.grad(loss, [hidden, *weights])
    if sums:
        torch._foreach_add_(sums, grad_weights)
    else:
        sums += grad_weights
    return grad_hidden


class _Differentiated(torch.autograd.Function):
    """A value whose gradients with respect to `inputs` are already known."""

    @staticmethod
    def forward(context: Any, value: Tensor, gradients: list[Tensor], *inputs: Tensor) -> Tensor:
        context.save_for_backward(*gradients)
        return value.clone()

    @staticmethod
    def backward(context: Any, *factors: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *(each.float() * factors[0] for each in context.saved_tensors)


class _Sweep(torch.nn.Module):
    """Scores one chunk of targets.

    It is a module because a learner shows that it is not hung by its calls of modules.
    """

    def __init__(self, head: Head) -> None:
        super().__init__()
        self._weight_vh = head.layer.get_parameter("weight")[: head.vocabulary_size]
        self._scale = head.scale

    def forward(self, hidden_nh: Tensor, targets_n: Tensor) -> tuple[Tensor, Tensor]:
        scaled_nh = hidden_nh * self._scale
        log_odds_n, is_likeliest_n = _LogOddsAgainst.apply(scaled_nh, self._weight_vh, targets_n)
        return softplus(log_odds_n), is_likeliest_n


class _LogOddsAgainst(torch.autograd.Function):
    """Computes the log-odds r against each target, and whether that has the largest logit.

    r is the log of the sum of all other tokens' exponentiated logits, less the target's logit. The
    loss is then softplus(r). The gradient of r is the other tokens' mean row of the head, weighted
    by their probabilities, less the target's row. Unlike a sum that includes the target, this loses
    no digits when the model is almost certain.
    """

    @staticmethod
    def forward(
        context: Any, hidden_nh: Tensor, weight_vh: Tensor, targets_n: Tensor
    ) -> tuple[Tensor, Tensor]:
        needs_gradient = context.needs_input_grad[0]
        target_rows_nh = weight_vh.index_select(0, targets_n)
        target_logit_n = torch.linalg.vecdot(hidden_nh, target_rows_nh)
        target_block_n = targets_n // BLOCK_TOKENS
        target_column_n = targets_n % BLOCK_TOKENS
        # Both sums are relative to the largest other logit so far, so they cannot overflow.
        largest_n1 = hidden_nh.new_full((len(hidden_nh), 1), -torch.inf)
        sum_n1 = torch.zeros_like(largest_n1)
        sum_rows_nh = torch.zeros_like(hidden_nh)
        for index, block_kh in enumerate(torch.split(weight_vh, BLOCK_TOKENS)):
            logits_nk = hidden_nh @ block_kh.T
            is_here_n = target_block_n == index
            logits_nk[is_here_n, target_column_n[is_here_n]] = -torch.inf
            previous_n1 = largest_n1
            largest_n1 = torch.maximum(previous_n1, logits_nk.amax(1, keepdim=True))
            decay_n1 = torch.exp(previous_n1 - largest_n1)
            odds_nk = logits_nk.sub_(largest_n1).exp_()
            sum_n1.mul_(decay_n1).add_(odds_nk.sum(1, keepdim=True))
            if needs_gradient:
                sum_rows_nh.mul_(decay_n1).addmm_(odds_nk, block_kh)
        if needs_gradient:
            context.save_for_backward(sum_rows_nh.div_(sum_n1).sub_(target_rows_nh))
        lead_n = target_logit_n - largest_n1[:, 0]
        return sum_n1[:, 0].log() - lead_n, lead_n > 0

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        (grad_hidden_nh,) = context.saved_tensors
        return grad_hidden_nh * gradients[0][:, None], None, None
