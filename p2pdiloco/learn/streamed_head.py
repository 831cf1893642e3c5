"""Computes a frozen head's cross-entropy and its gradient in one sweep over the vocabulary.

On a CPU, whole logits cost half as much again as the head's products, because each tensor of their
size is fresh memory that no cache holds. Here, only those of one block of the vocabulary exist at a
time. Running sums replace the softmax, as in FlashAttention (arXiv 2205.14135).

Let r be the log-odds against a target: the log of the sum of all other tokens' exponentiated
logits, less the target's logit. The loss is then softplus(r). The gradient of r is the other
tokens' mean row of the head, weighted by their probabilities, less the target's row. Unlike a sum
that includes the target, this loses no digits when the model is almost certain.

Shapes: N targets, H hidden, V vocabulary, K tokens in a block of the vocabulary.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import softplus

from p2pdiloco.learn.cross_entropy import Head
from p2pdiloco.models.fragment_tensors import is_sharded

BLOCK_TOKENS = 1024
"""The tokens in a block of the vocabulary, and the most targets in one sweep."""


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


class _Sweep(torch.nn.Module):
    """Scores one chunk of targets. It is a module because a learner's heartbeat watches those."""

    def __init__(self, head: Head) -> None:
        super().__init__()
        self._weight_vh = head.layer.get_parameter("weight")[: head.vocabulary_size]
        self._scale = head.scale

    def forward(self, hidden_nh: Tensor, targets_n: Tensor) -> tuple[Tensor, Tensor]:
        scaled_nh = hidden_nh * self._scale
        log_odds_n, is_likeliest_n = _LogOddsAgainst.apply(scaled_nh, self._weight_vh, targets_n)
        return softplus(log_odds_n), is_likeliest_n


class _LogOddsAgainst(torch.autograd.Function):
    """Computes r for each target, and whether the target has the largest logit."""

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
