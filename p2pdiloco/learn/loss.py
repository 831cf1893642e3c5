"""Cross-entropy on the target tokens of examples, and the balancing loss.

Shapes: B examples, S tokens, N targets, V vocabulary.
"""

from collections.abc import Sequence
from contextlib import nullcontext

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.models.experts import balancing_coefficient, expert_modules


def target_loss(model: PreTrainedModel, examples: Sequence[Example]) -> Tensor:
    """Mean nats per target token; in training mode, plus the balancing loss of `forward`.

    Padding is on the right, where a causal model never looks, so it needs no token of its own. Only
    routers need a mask, to leave it out of their counts.
    """
    device = next(model.parameters()).device
    tokens = pad_sequence([torch.tensor(e.tokens) for e in examples], batch_first=True).to(device)
    masks = [torch.tensor(e.is_target[1:]) for e in examples]
    wanted_bs = pad_sequence(masks, batch_first=True).to(device)
    real_bs = None
    if len({len(each) for each in masks}) > 1 and expert_modules(model):
        real_bs = pad_sequence([torch.ones_like(m) for m in masks], batch_first=True).to(device)
    logits_nv, balancing = _logits_at(model, tokens[:, :-1], wanted_bs, real_bs)
    targets_n = tokens[:, 1:][wanted_bs]
    return torch.nn.functional.cross_entropy(logits_nv.float(), targets_n) + balancing


def forward(
    model: torch.nn.Module, inputs_bs: Tensor, real_bs: Tensor | None = None
) -> tuple[Tensor, Tensor | float]:
    """The logits, and the term to add to their loss; `real_bs` is False at padding.

    The term is the routers' balancing loss (Switch Transformer, arXiv 2101.03961, eq. 4 to 6) as
    the architecture computes it, times its coefficient. It is 0 for a model that has none, and
    outside of training mode, so that a held-out loss is pure cross-entropy.
    """
    coefficient = balancing_coefficient(model) if model.training else 0.0
    options: dict[str, object] = {} if real_bs is None else {"attention_mask": real_bs.long()}
    if coefficient:
        options["output_router_logits"] = True
    output = model(input_ids=inputs_bs, use_cache=False, **options)
    balancing = getattr(output, "aux_loss", None) if coefficient else None
    return output.logits, 0.0 if balancing is None else coefficient * balancing


def _logits_at(
    model: PreTrainedModel, inputs_bs: Tensor, wanted_bs: Tensor, real_bs: Tensor | None
) -> tuple[Tensor, Tensor | float]:
    """`forward` with logits [N, V]. The head is the largest layer, so it is given the wanted
    positions only. A hook does that, which keeps whatever the architecture does to its logits
    afterwards (scale, soft cap)."""

    def select(_head: torch.nn.Module, inputs: tuple[Tensor]) -> Tensor:
        return inputs[0][wanted_bs][None]

    head = None if wanted_bs.all() else model.get_output_embeddings()
    with nullcontext() if head is None else head.register_forward_pre_hook(select):
        logits, balancing = forward(model, inputs_bs, real_bs)
    logits = logits.flatten(0, 1)
    return logits if len(logits) == wanted_bs.sum() else logits[wanted_bs.flatten()], balancing
