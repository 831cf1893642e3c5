"""Cross-entropy on the target tokens of examples of unequal length.

Shapes: B examples, S tokens, N targets, V vocabulary.
"""

from collections.abc import Sequence
from contextlib import nullcontext

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example


def target_loss(model: PreTrainedModel, examples: Sequence[Example]) -> Tensor:
    """Mean nats per target token.

    Padding is on the right, where a causal model never looks, so it needs neither an attention mask
    nor a token of its own.
    """
    device = next(model.parameters()).device
    tokens = pad_sequence([torch.tensor(e.tokens) for e in examples], batch_first=True).to(device)
    masks = [torch.tensor(e.is_target[1:]) for e in examples]
    wanted_bs = pad_sequence(masks, batch_first=True).to(device)
    logits_nv = _logits_at(model, tokens[:, :-1], wanted_bs)
    return torch.nn.functional.cross_entropy(logits_nv.float(), tokens[:, 1:][wanted_bs])


def _logits_at(model: PreTrainedModel, inputs_bs: Tensor, wanted_bs: Tensor) -> Tensor:
    """[N, V]. The head is the largest layer, so it is given the wanted positions only. A hook does
    that, which keeps whatever the architecture does to its logits afterwards (scale, soft cap)."""

    def select(_head: torch.nn.Module, inputs: tuple[Tensor]) -> Tensor:
        return inputs[0][wanted_bs][None]

    head = None if wanted_bs.all() else model.get_output_embeddings()
    with nullcontext() if head is None else head.register_forward_pre_hook(select):
        logits: Tensor = model(input_ids=inputs_bs, use_cache=False).logits.flatten(0, 1)
    return logits if len(logits) == wanted_bs.sum() else logits[wanted_bs.flatten()]
