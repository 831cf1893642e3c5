"""The exact match of answers, from the same pass as their loss.

Greedy decoding writes an answer if and only if each of its tokens is the likeliest after those
before it, so nothing needs to be generated.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.cpu_attention import CpuAttention
from p2pdiloco.learn.cross_entropy import head_of
from p2pdiloco.learn.evaluate import in_pieces
from p2pdiloco.learn.layout import branches_of, fill
from p2pdiloco.learn.loss import batch_loss
from p2pdiloco.learn.packing import Row, collate
from p2pdiloco.learn.prefix_tree import Tree, nodes_max
from p2pdiloco.learn.shortcuts import objection_to_trees

TREE_TOKENS = 512
"""A tree has at most so many tokens more than the longest example, which keeps its mask small."""


def loss_and_matches(
    model: PreTrainedModel, examples: Sequence[Example], pass_tokens: int
) -> tuple[float, int]:
    """Returns the summed nats of all targets, and the number of examples without a wrong one.
    Short examples share a pass of at most `pass_tokens`, and their common prefix."""
    if objection_to_trees(model):
        ordered = sorted(examples, key=lambda each: len(each.tokens))
        size = max(1, pass_tokens // len(ordered[-1].tokens))
        passes = _in_passes(model, ordered, size, lambda part: [[each] for each in part])
    else:
        longest = max(len(each.tokens) for each in examples)
        width = min(pass_tokens, longest + TREE_TOKENS, nodes_max(model))
        trees = [tree for tree, _ in fill(branches_of(examples), width)]
        with CpuAttention().applied():
            passes = [
                each for tree in trees for each in _in_passes(model, tree, len(tree), _merged)
            ]
    return sum(nats for nats, _ in passes), sum(matches for _, matches in passes)


def _merged(examples: Sequence[Example]) -> list[Row]:
    return [Tree(examples) if len(examples) > 1 else examples]


def _in_passes(
    model: PreTrainedModel,
    examples: Sequence[Example],
    size: int,
    as_rows: Callable[[Sequence[Example]], Sequence[Row]],
) -> list[tuple[float, int]]:
    def evaluate(piece: slice) -> tuple[float, int]:
        return _one_pass(model, as_rows(examples[piece]))

    return in_pieces(model, evaluate, len(examples), size)


def _one_pass(model: PreTrainedModel, rows: Sequence[Row]) -> tuple[float, int]:
    batch, head = collate(model, rows), head_of(model)
    num_targets, likeliest = len(batch.targets_n), list[torch.Tensor]()

    def record(_module: object, _inputs: object, output: Any) -> None:
        tokens = (head.logits(output) if head else output.logits).argmax(-1).flatten()
        likeliest.append(tokens if head or batch.wanted_n is None else tokens[batch.wanted_n])

    with (head.layer if head else model).register_forward_hook(record):
        nats = batch_loss(model, batch).item() * num_targets
    # A chunked head first sees one position that is no part of the loss.
    is_right = (torch.cat(likeliest)[-num_targets:] == batch.targets_n).cpu()
    answers = is_right.split_with_sizes([each.num_targets for row in rows for each in row])
    return nats, sum(bool(answer.all()) for answer in answers)
