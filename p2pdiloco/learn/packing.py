"""Packs examples into rows, and runs a model on them.

Packing puts several short examples end to end in one row of a batch, which saves padding. `pack`
forms the rows, `collate` turns them into tensors, and `forward` runs the model.
`objection_to_packing` tests whether a model keeps the examples of a row apart.

transformers keeps the examples of a row apart where their `position_ids` start again at 0, as long
as it gets no `attention_mask`. Padding is on the right, where a causal model never looks.
A row may also be a prefix tree, which brings its own mask or its branches.

Shapes, as the suffixes of tensors' names give them: B rows, S tokens, N targets, H hidden, V
vocabulary.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.errors import one_line
from p2pdiloco.learn.branch_attention import Branches, find_branches
from p2pdiloco.learn.pass_context import eval_mode
from p2pdiloco.learn.prefix_tree import Integers, Tree, attention_mask, merge
from p2pdiloco.models.experts import balancing_coefficient, expert_modules
from p2pdiloco.models.hardware.accelerators import traits_of
from p2pdiloco.models.probes import PROBE_TOKENS, is_recurrent, num_embeddings

Row = Sequence[Example]
"""Examples that share one sequence of a batch."""

WIDTH_MULTIPLE = 64
"""Rows are padded to a multiple of this on a device that keeps a graph for each shape."""

SEES_OTHERS = "in this architecture an example would see the one before it"
"""The reason that is reported if a model cannot keep the examples of a row apart."""

_ROUNDING_SHARE = 0.05
"""The most that rounding in bf16 can change a logit, as a share of the largest logit."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The int64 tensors of one pass."""

    inputs_bs: Tensor
    targets_n: Tensor
    wanted_n: Tensor | None = None
    """The flat indices of the inputs that predict the targets, or None if all inputs do."""
    positions_bs: Tensor | None = None
    """Each input's position within its example, or None if each row is one example."""
    real_bs: Tensor | None = None
    """The number of examples that each input stands for, which is 0 for padding.

    The routers of a mixture of experts need it for their counts. Otherwise it is None.
    """
    ends_bs: Tensor | None = None
    """If the rows are trees, the index at which each token's descendants end; see `Nodes.ends`."""
    other_inputs: Mapping[str, Any] = field(default_factory=dict)
    """Further arguments of the model, such as those for the pictures in the rows."""
    branches: Branches | None = None
    """The trees' branches, if attention takes those instead of a mask."""


def pack(examples: Sequence[Example]) -> list[Row]:
    """Packs examples into rows by best fit decreasing, and returns the fullest rows first.

    No row is longer than the longest example. Longer rows would cost attention that is masked away,
    and memory that no fit has planned for.
    """
    rows: list[list[Example]] = []
    rooms: list[tuple[int, int]] = []  # each row's free tokens and its index, the fullest first
    width = max(map(_length, examples))
    for example in sorted(examples, key=_length, reverse=True):
        best_fit = bisect_left(rooms, (_length(example), 0))
        if best_fit < len(rooms):
            room, index = rooms.pop(best_fit)
        else:
            room = width
            index = len(rows)
            rows.append([])
        rows[index].append(example)
        insort(rooms, (room - _length(example), index))
    return [rows[index] for _, index in rooms]


def collate(model: torch.nn.Module, rows: Sequence[Row]) -> Batch:
    """Builds the batch on the host, and moves it to the model's device in one copy.

    The targets are in the order of the rows and their examples.
    """
    if isinstance(rows[0], Tree):
        return _collate_trees(model, rows)
    longest = max(sum(map(_length, row)) for row in rows)
    width = _padded_width(model, longest)
    inputs, following, is_wanted, is_real, positions = np.zeros((5, len(rows), width), np.int64)
    for index, row in enumerate(rows):
        start = 0
        for example in row:
            span = np.s_[index, start : start + _length(example)]
            inputs[span] = example.tokens[:-1]
            following[span] = example.tokens[1:]
            is_wanted[span] = example.is_target[1:]
            is_real[span] = 1
            # The positions run on to the end of the row, so padding continues the last example.
            positions[index, start:] = np.arange(width - start)
            start += _length(example)
    wanted = np.flatnonzero(is_wanted)
    parts = [inputs, following.ravel()[wanted], wanted, positions, is_real]
    inputs_bs, targets_n, wanted_n, positions_bs, real_bs = _uploaded(model, parts)
    return Batch(
        inputs_bs,
        targets_n,
        wanted_n=None if is_wanted.all() else wanted_n,
        positions_bs=positions_bs if max(map(len, rows)) > 1 else None,
        real_bs=real_bs if not is_real.all() and expert_modules(model) else None,
    )


def _collate_trees(model: torch.nn.Module, rows: Sequence[Row]) -> Batch:
    """Builds a batch in which each row is a prefix tree of its examples."""
    trees = [merge([example.tokens[:-1] for example in row]) for row in rows]
    width = _padded_width(model, max(len(tree.tokens) for tree in trees))
    inputs, positions, counts, ends = np.zeros((4, len(rows), width), np.int64)
    ends[:] = 1 + np.arange(width)  # padding attends to itself
    targets = []
    wanted = []
    for index, (row, tree) in enumerate(zip(rows, trees, strict=True)):
        span = np.s_[index, : len(tree.tokens)]
        inputs[span] = tree.tokens
        positions[span] = tree.positions
        counts[span] = tree.counts
        ends[span] = tree.ends
        for example, path in zip(row, tree.paths, strict=True):
            predicts_target = example.is_target[1:]
            targets.append(example.tokens[1:][predicts_target])
            wanted.append(index * width + path[predicts_target])
    parts = [inputs, np.concatenate(targets), np.concatenate(wanted), positions, counts, ends]
    inputs_bs, targets_n, wanted_n, positions_bs, counts_bs, ends_bs = _uploaded(model, parts)
    real_bs = counts_bs if expert_modules(model) else None
    branches = find_branches(model, trees, width)
    return Batch(inputs_bs, targets_n, wanted_n, positions_bs, real_bs, ends_bs, branches=branches)


def _padded_width(model: torch.nn.Module, width: int) -> int:
    """Rounds a width up to a multiple of `WIDTH_MULTIPLE`, if the device caches shapes.

    The padding never goes beyond the model's last position.
    """
    device = next(model.parameters()).device
    if traits_of(device).caches_shapes and isinstance(model, PreTrainedModel):
        num_positions = getattr(model.config.get_text_config(), "max_position_embeddings", width)
        rounded_up = width + -width % WIDTH_MULTIPLE
        return max(width, min(num_positions, rounded_up))
    return width


def _uploaded(model: torch.nn.Module, arrays: Sequence[Integers]) -> list[Tensor]:
    """Moves several arrays to the model's device in one copy."""
    joined = torch.from_numpy(np.concatenate([each.ravel() for each in arrays]))
    device = next(model.parameters()).device
    parts = joined.to(device).split_with_sizes([array.size for array in arrays])
    return [part.view(array.shape) for part, array in zip(parts, arrays, strict=True)]


def forward(model: PreTrainedModel, batch: Batch) -> tuple[Tensor, Tensor | float]:
    """Runs the model on a batch, and returns the logits and a term to add to their loss.

    The term is the routers' balancing loss (Switch Transformer, arXiv 2101.03961, eq. 4 to 6) as
    the architecture computes it, times its coefficient. It is 0 for a model that has none, and
    outside of training mode, so that a held-out loss is pure cross-entropy.
    """
    coefficient = balancing_coefficient(model) if model.training else 0.0
    mask: Tensor | dict[str, Tensor] | None = None
    if batch.branches:
        # Given a mask, transformers makes none. An empty one fails in any layer that would use it.
        mask = batch.inputs_bs.new_empty((1, 1, 0, 0), dtype=torch.bool)
    elif batch.ends_bs is not None and batch.positions_bs is not None:
        mask = attention_mask(model, batch.ends_bs, batch.positions_bs)
    # The routers' counts go in as `attention_mask`, which is where the balancing loss reads them.
    # For packed rows and trees, a hook then gives the layers the real mask.
    given = {
        "position_ids": batch.positions_bs,
        "attention_mask": mask if batch.real_bs is None else batch.real_bs,
        "output_router_logits": True if coefficient else None,
        "branches": batch.branches,
    }
    options = {name: value for name, value in given.items() if value is not None}
    with ExitStack() as hooks:
        if batch.positions_bs is not None and batch.real_bs is not None:
            remask = partial(_replace_mask, mask)
            hooks.enter_context(
                model.base_model.register_forward_pre_hook(remask, with_kwargs=True)
            )
        output = model(input_ids=batch.inputs_bs, use_cache=False, **options, **batch.other_inputs)
    balancing = getattr(output, "aux_loss", None) if coefficient else None
    return output.logits, 0.0 if balancing is None else coefficient * balancing


def objection_to_packing(model: PreTrainedModel) -> str | None:
    """Probes the model, and returns why it cannot take packed rows, or None if it can.

    A recurrent or convolutional layer carries one example into the next, and some attention layers
    ignore the positions. The gradient shows such a leak exactly, in any precision and however small
    the weights are. All ranks of a sharded model must call this together.
    """
    if is_recurrent(model):  # It is not probed, as it pads even a few tokens to a large chunk.
        return SEES_OTHERS
    half = PROBE_TOKENS // 2
    size = num_embeddings(model)
    try:
        # Four short examples run once in a row each (`apart`), and once two to a row (`together`).
        # The logits of a row's second example must not depend on the inputs of its first.
        tokens = torch.linspace(size // 8, size // 2, 4 * half).long().to(model.device)
        positions_bs = torch.arange(half, device=model.device).repeat(2, 2)
        real_bs = torch.ones_like(positions_bs) if expert_modules(model) else None
        packed = Batch(tokens.view(2, -1), tokens, None, positions_bs, real_bs)
        with eval_mode(model), torch.compiler.set_stance("force_eager"):
            with torch.no_grad():
                apart, _ = forward(model, Batch(tokens.view(4, -1), tokens))
            with nudged_inputs(model) as nudges:
                together, _ = forward(model, packed)
            (influence_bsh,) = torch.autograd.grad(together[:, half:].amax(-1).sum(), nudges[0])
    except (MemoryError, RuntimeError, TypeError, ValueError, IndexError) as error:
        return f"a test pass with packed rows failed ({one_line(error)})"
    if not influence_bsh.count_nonzero():
        return "a test pass with packed rows gave no gradient"
    if influence_bsh[:, :half].count_nonzero():
        return SEES_OTHERS
    difference = (together.reshape_as(apart) - apart).abs().max()
    if difference > _ROUNDING_SHARE * apart.abs().max():
        return "this architecture numbers the positions in its own way"
    return None


@contextmanager
def nudged_inputs(model: PreTrainedModel) -> Iterator[list[Tensor]]:
    """Adds zeros to the embeddings of each pass within the block, and yields the list of those.

    Their gradient is that of the inputs, even if the embedding is frozen.
    """
    nudges: list[Tensor] = []

    def nudge(_embedding: object, _inputs: object, embedded_bsh: Tensor) -> Tensor:
        nudges.append(torch.zeros_like(embedded_bsh, requires_grad=True))
        return embedded_bsh + nudges[-1]

    with model.get_input_embeddings().register_forward_hook(nudge):
        yield nudges


def _replace_mask(
    mask: object, _body: object, inputs: Any, options: dict[str, Any]
) -> tuple[Any, dict[str, Any]]:
    """Gives the model's layers the real attention mask, in place of the routers' counts.

    The counts are passed as `attention_mask` for the balancing loss, which is computed outside the
    layers.
    """
    return inputs, options | {"attention_mask": mask}


def _length(example: Example) -> int:
    """Returns the number of an example's inputs, which leaves out its last token."""
    return len(example.tokens) - 1
