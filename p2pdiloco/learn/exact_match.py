"""Computes the exact match of answers in the same pass as their loss.

Greedy decoding writes an answer if and only if each of its tokens is the likeliest after those
before it, so nothing needs to be generated.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.cross_entropy import Head, head_of
from p2pdiloco.learn.evaluate import in_pieces
from p2pdiloco.learn.layout import branches_of, fill
from p2pdiloco.learn.loss import mean_losses, streamed_scores
from p2pdiloco.learn.packing import Batch, Row, collate
from p2pdiloco.learn.paired_losses import ExampleLoss
from p2pdiloco.learn.prefix_tree import Tree, nodes_max
from p2pdiloco.learn.shortcuts import evaluation_kernels, objection_to_trees
from p2pdiloco.learn.streamed_head import is_streamable

TREE_TOKENS = 512
"""The most tokens by which a prefix tree may exceed the longest example. This keeps its mask small.
"""

_Collate = Callable[[Sequence[Row]], Batch]


class Graded(NamedTuple):
    """A model's loss on one example, and whether it would write exactly that answer."""

    loss: ExampleLoss
    is_match: bool


class _Outcome(NamedTuple):
    example: Example
    loss: float
    is_match: bool


def loss_and_matches(
    model: PreTrainedModel, examples: list[Example], pass_tokens: int
) -> list[Graded]:
    """Returns the loss of each example, in order, and whether it matches exactly.

    Short examples share a pass of at most `pass_tokens`, which computes their common prefix once.
    """
    make_batch = partial(collate, model)
    if objection_to_trees(model):
        return padded_loss_and_matches(model, examples, pass_tokens, make_batch)
    longest = max(len(each.tokens) for each in examples)
    width = min(pass_tokens, longest + TREE_TOKENS, nodes_max(model))
    outcomes = []
    with evaluation_kernels(model):
        for tree, _ in fill(branches_of(examples), width):
            outcomes += _in_passes(model, tree, len(tree), _as_one_tree, make_batch)
    return _in_order(examples, outcomes)


def padded_loss_and_matches(
    model: PreTrainedModel, examples: list[Example], pass_tokens: int, make_batch: _Collate
) -> list[Graded]:
    """Works like `loss_and_matches`, but `make_batch` collates each example in a row of its own."""
    ordered = sorted(examples, key=lambda each: len(each.tokens))
    size = max(1, pass_tokens // len(ordered[-1].tokens))
    return _in_order(examples, _in_passes(model, ordered, size, _as_separate_rows, make_batch))


def _in_order(examples: Sequence[Example], outcomes: Sequence[_Outcome]) -> list[Graded]:
    """Undoes the sorting of the passes, so that losses pair up however they were computed."""
    by_identity = {
        id(example): Graded(ExampleLoss(loss, example.num_targets), is_match)
        for example, loss, is_match in outcomes
    }
    return [by_identity[id(each)] for each in examples]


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
) -> list[_Outcome]:
    """Evaluates the examples `size` at a time."""

    def evaluate(piece: slice) -> list[_Outcome]:
        rows = as_rows(examples[piece])
        return _one_pass(model, rows, make_batch(rows))

    return [each for piece in in_pieces(model, evaluate, len(examples), size) for each in piece]


def _one_pass(model: PreTrainedModel, rows: Sequence[Row], batch: Batch) -> list[_Outcome]:
    """Returns the outcome of each example of one batch."""
    examples = [each for row in rows for each in row]
    counts = [each.num_targets for each in examples]
    head = head_of(model)
    if head and is_streamable(head):
        nats, is_right, _ = streamed_scores(model, head, batch)
        losses = [each.mean() for each in nats.split_with_sizes(counts)]
    else:
        losses, is_right = _scores_from_logits(model, head, batch, counts)
    matches = [bool(answer.all()) for answer in is_right.cpu().split_with_sizes(counts)]
    return list(map(_Outcome, examples, torch.stack(losses).tolist(), matches))


def _scores_from_logits(
    model: PreTrainedModel, head: Head | None, batch: Batch, counts: Sequence[int]
) -> tuple[list[torch.Tensor], torch.Tensor]:
    """Returns each example's loss, and whether each target is the likeliest token."""
    num_targets = len(batch.targets_n)
    likeliest: list[torch.Tensor] = []

    def record(_module: object, _inputs: object, output: Any) -> None:
        tokens = (head.logits(output) if head else output.logits).argmax(-1).flatten()
        if head is None and batch.wanted_n is not None:  # a head sees only the wanted positions
            tokens = tokens[batch.wanted_n]
        likeliest.append(tokens)

    hooked = head.layer if head else model
    with hooked.register_forward_hook(record):
        losses, _ = mean_losses(model, batch, counts)
    # A chunked head first sees one position that is not part of the loss.
    return losses, torch.cat(likeliest)[-num_targets:] == batch.targets_n
