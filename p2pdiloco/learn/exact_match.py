"""Computes the exact match of answers in the same pass as their loss.

Greedy decoding writes an answer if and only if each of its tokens is the likeliest after those
before it, so nothing needs to be generated.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.cpu_attention import CpuAttention
from p2pdiloco.learn.cross_entropy import head_of
from p2pdiloco.learn.evaluate import in_pieces
from p2pdiloco.learn.layout import branches_of, fill
from p2pdiloco.learn.loss import batch_loss
from p2pdiloco.learn.packing import Batch, Row, collate
from p2pdiloco.learn.prefix_tree import Tree, nodes_max
from p2pdiloco.learn.shortcuts import objection_to_trees

TREE_TOKENS = 512
"""The most tokens by which a prefix tree may exceed the longest example. This keeps its mask small.
"""

_Collate = Callable[[Sequence[Row]], Batch]


def loss_and_matches(
    model: PreTrainedModel, examples: Sequence[Example], pass_tokens: int
) -> tuple[float, int]:
    """Returns the summed nats of all targets, and the number of examples that match exactly.

    Short examples share a pass of at most `pass_tokens`, which computes their common prefix once.
    """
    make_batch = partial(collate, model)
    if objection_to_trees(model):
        return padded_loss_and_matches(model, examples, pass_tokens, make_batch)
    longest = max(len(each.tokens) for each in examples)
    width = min(pass_tokens, longest + TREE_TOKENS, nodes_max(model))
    passes = []
    with CpuAttention().applied():
        for tree, _ in fill(branches_of(examples), width):
            passes += _in_passes(model, tree, len(tree), _as_one_tree, make_batch)
    return _totals(passes)


def padded_loss_and_matches(
    model: PreTrainedModel, examples: Sequence[Example], pass_tokens: int, make_batch: _Collate
) -> tuple[float, int]:
    """Works like `loss_and_matches`, but `make_batch` collates each example in a row of its own."""
    ordered = sorted(examples, key=lambda each: len(each.tokens))
    size = max(1, pass_tokens // len(ordered[-1].tokens))
    return _totals(_in_passes(model, ordered, size, _as_separate_rows, make_batch))


def _totals(passes: Sequence[tuple[float, int]]) -> tuple[float, int]:
    total_nats = sum(nats for nats, _ in passes)
    num_matches = sum(matches for _, matches in passes)
    return total_nats, num_matches


def _as_separate_rows(examples: Sequence[Example]) -> list[Row]:
    return [[each] for each in examples]


def _as_one_tree(examples: Sequence[Example]) -> list[Row]:
    return [Tree(examples) if len(examples) > 1 else examples]


def _in_passes(
    model: PreTrainedModel,
    examples: Sequence[Example],
    size: int,
    as_rows: Callable[[Sequence[Example]], Sequence[Row]],
    make_batch: _Collate,
) -> list[tuple[float, int]]:
    """Evaluates the examples `size` at a time, and returns the nats and matches of each pass."""

    def evaluate(piece: slice) -> tuple[float, int]:
        rows = as_rows(examples[piece])
        return _one_pass(model, rows, make_batch(rows))

    return in_pieces(model, evaluate, len(examples), size)


def _one_pass(model: PreTrainedModel, rows: Sequence[Row], batch: Batch) -> tuple[float, int]:
    """Returns the summed nats of one batch, and the number of its examples that match exactly."""
    head = head_of(model)
    num_targets = len(batch.targets_n)
    likeliest: list[torch.Tensor] = []

    def record(_module: object, _inputs: object, output: Any) -> None:
        tokens = (head.logits(output) if head else output.logits).argmax(-1).flatten()
        if head is None and batch.wanted_n is not None:  # a head sees only the wanted positions
            tokens = tokens[batch.wanted_n]
        likeliest.append(tokens)

    hooked = head.layer if head else model
    with hooked.register_forward_hook(record):
        nats = batch_loss(model, batch).item() * num_targets
    # A chunked head first sees one position that is not part of the loss.
    is_right = (torch.cat(likeliest)[-num_targets:] == batch.targets_n).cpu()
    answers = is_right.split_with_sizes([each.num_targets for row in rows for each in row])
    return nats, sum(bool(answer.all()) for answer in answers)
