"""Computes the exact match of answers in the same pass as their loss.

Greedy decoding writes an answer if and only if each of its tokens is the likeliest after those
before it, so nothing needs to be generated.

An example, such as a chat, may consist of several sequences, which are `Example`s too. Each is
graded by itself, in a prefix tree if the model takes those and otherwise in a padded row.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple

import torch
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.cpu_attention import CpuAttention
from p2pdiloco.learn.cross_entropy import Head, head_of, is_streamable
from p2pdiloco.learn.evaluate import in_pieces
from p2pdiloco.learn.layout import branches_of, fill
from p2pdiloco.learn.loss import mean_losses, streamed_scores
from p2pdiloco.learn.packing import Batch, Row, collate
from p2pdiloco.learn.paired_losses import ExampleLoss, combined
from p2pdiloco.learn.pass_context import as_in_training
from p2pdiloco.learn.prefix_tree import Tree, nodes_max
from p2pdiloco.learn.shortcuts import objection_to_trees

TREE_TOKENS = 512
"""The most tokens by which a prefix tree may exceed the longest example. This keeps its mask small.
"""


class Graded(NamedTuple):
    """A model's loss on one example, and whether it would write exactly that answer."""

    loss: ExampleLoss
    is_match: bool


_GradedById = dict[int, Graded]
"""The results by each example's `id`, because the passes take the examples in another order."""


def loss_and_matches(
    model: PreTrainedModel, examples: list[Example], pass_tokens: int
) -> list[Graded]:
    """Returns the loss of each example, in order, and whether it matches exactly.

    Short examples share a pass of at most `pass_tokens`, which computes their common prefix once.
    """
    sequences = [example.sequences() for example in examples]
    graded = iter(_grade_sequences(model, list(chain(*sequences)), pass_tokens))
    results = []
    for own in sequences:
        losses, matches = zip(*islice(graded, len(own)), strict=True)
        results.append(Graded(combined(losses), all(matches)))
    return results


def _grade_sequences(
    model: PreTrainedModel, examples: list[Example], pass_tokens: int
) -> list[Graded]:
    if objection_to_trees(model):
        return padded_loss_and_matches(model, examples, pass_tokens, partial(collate, model))
    longest = max(len(each.tokens) for each in examples)
    width = min(pass_tokens, longest + TREE_TOKENS, nodes_max(model))
    graded: _GradedById = {}
    with CpuAttention().applied(), as_in_training(model):
        for tree, _ in fill(branches_of(examples), width):
            graded |= _grade_tree(model, tree)
    return [graded[id(each)] for each in examples]


def padded_loss_and_matches(
    model: PreTrainedModel,
    examples: list[Example],
    pass_tokens: int,
    make_batch: Callable[[Sequence[Row]], Batch],
) -> list[Graded]:
    """Works like `loss_and_matches`, but `make_batch` collates each example in a row of its own."""
    by_length = sorted(examples, key=lambda each: len(each.tokens))
    longest = len(by_length[-1].tokens)
    rows_per_pass = max(1, pass_tokens // longest)

    def grade(piece: slice) -> _GradedById:
        rows = [[each] for each in by_length[piece]]
        return _grade_batch(model, rows, make_batch(rows))

    graded: _GradedById = {}
    with as_in_training(model):
        for of_pass in in_pieces(model, grade, count=len(by_length), size=rows_per_pass):
            graded |= of_pass
    return [graded[id(each)] for each in examples]


def _grade_tree(model: PreTrainedModel, tree: Tree) -> _GradedById:
    """Grades a tree's examples in one pass, or as several smaller trees if memory runs out."""

    def grade(piece: slice) -> _GradedById:
        examples = tree[piece]
        row = Tree(examples) if len(examples) > 1 else examples
        return _grade_batch(model, [row], collate(model, [row]))

    graded: _GradedById = {}
    for of_pass in in_pieces(model, grade, count=len(tree), size=len(tree)):
        graded |= of_pass
    return graded


def _grade_batch(model: PreTrainedModel, rows: Sequence[Row], batch: Batch) -> _GradedById:
    """Grades the examples in `rows` with one pass over `batch`, which is their collated form."""
    examples = [each for row in rows for each in row]
    counts = [each.num_targets for each in examples]
    head = head_of(model)
    if head and is_streamable(head):
        nats, is_right, _ = streamed_scores(model, head, batch)
        loss_tensors = [each.mean() for each in nats.split_with_sizes(counts)]
    else:
        loss_tensors, is_right = _scores_from_logits(model, head, batch, counts)
    matches = [bool(answer.all()) for answer in is_right.cpu().split_with_sizes(counts)]
    losses = torch.stack(loss_tensors).tolist()
    return {
        id(example): Graded(ExampleLoss(loss, example.num_targets), is_match)
        for example, loss, is_match in zip(examples, losses, matches, strict=True)
    }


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
    # If `mean_losses` takes the targets in chunks, the hook first records one extra position, from
    # the model's own call of its head. The slice drops that.
    return losses, torch.cat(likeliest)[-num_targets:] == batch.targets_n
