"""The exact match of answers, from the same pass as their loss.

Greedy decoding writes an answer if and only if each of its tokens is the likeliest after those
before it, so nothing needs to be generated.
"""

from collections.abc import Sequence
from typing import Any

import torch
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.cross_entropy import head_of
from p2pdiloco.learn.evaluate import in_pieces
from p2pdiloco.learn.loss import batch_loss
from p2pdiloco.learn.packing import collate


def loss_and_matches(
    model: PreTrainedModel, examples: Sequence[Example], pass_tokens: int
) -> tuple[float, int]:
    """Returns the summed nats of all targets, and the number of examples without a wrong one.
    Short examples share a pass of at most `pass_tokens`."""
    ordered = sorted(examples, key=lambda each: len(each.tokens))
    size = max(1, pass_tokens // len(ordered[-1].tokens))
    passes = in_pieces(model, lambda piece: _one_pass(model, ordered[piece]), len(ordered), size)
    return sum(nats for nats, _ in passes), sum(matches for _, matches in passes)


def _one_pass(model: PreTrainedModel, examples: Sequence[Example]) -> tuple[float, int]:
    batch, head = collate(model, [[each] for each in examples]), head_of(model)
    num_targets, likeliest = len(batch.targets_n), list[torch.Tensor]()

    def record(_module: object, _inputs: object, output: Any) -> None:
        tokens = (head.logits(output) if head else output.logits).argmax(-1).flatten()
        likeliest.append(tokens if head or batch.wanted_n is None else tokens[batch.wanted_n])

    with (head.layer if head else model).register_forward_hook(record):
        nats = batch_loss(model, batch).item() * num_targets
    # A chunked head first sees one position that is no part of the loss.
    is_right = (torch.cat(likeliest)[-num_targets:] == batch.targets_n).cpu()
    answers = is_right.split_with_sizes([each.num_targets for each in examples])
    return nats, sum(bool(answer.all()) for answer in answers)
