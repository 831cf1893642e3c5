"""Merges sequences into a prefix tree, so that a model computes their common beginnings once.

A tree is one row of a batch. Each of its nodes is a token at the position that it has in its
sequences, and attends to its ancestors only. A node therefore has the same activations as in each
separate sequence, and its gradient is the sum over those sequences. Sequences that have nothing in
common lie side by side. The sequences "a b c" and "a b d" give these `Nodes`:

    tokens     a b c d
    positions  0 1 2 2
    ends       4 4 3 4     so node j is visible to the nodes from j to ends[j] - 1
    counts     2 2 1 1

A shared node counts once for each of its sequences in a balancing loss. With dropout, the sequences
share the dropout of their prefix.

Shapes: B rows, S nodes.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example, common_length

Integers = npt.NDArray[np.int64]

_FULL = "full_attention"
_SLIDING = "sliding_attention"
_WINDOW_KEYS = ("sliding_window", "attention_chunk_size", "window_size")

NODES_MAX = 8192
"""The most nodes in a tree. The mask of such a tree takes 270 MB in float32."""


class Tree(list[Example]):
    """A row whose examples are merged by common prefixes, instead of being concatenated.

    The class only marks such a row. `packing.py` turns it into `Nodes`, with `merge`.
    """


@dataclass(frozen=True, slots=True)
class Nodes:
    """The nodes of a tree in depth-first order, so that a node's descendants follow it."""

    tokens: Integers
    positions: Integers
    ends: Integers
    """The index after each node's last descendant."""
    counts: Integers
    """The number of sequences that each node is part of."""
    paths: list[Integers]
    """The nodes of each sequence, in the order in which the sequences were given."""


def by_prefix(sequences: Sequence[Integers]) -> list[int]:
    """Returns the sequences' indices, ordered so that those with a common prefix are neighbours."""
    return sorted(range(len(sequences)), key=lambda index: sequences[index].tobytes())


def merge(sequences: Sequence[Integers]) -> Nodes:
    """Returns the smallest tree that has each of the sequences as a path from a root."""
    tokens, positions, ends, counts = np.zeros((4, sum(map(len, sequences))), np.int64)
    paths = [np.zeros(0, np.int64)] * len(sequences)
    path = paths[0]
    size = 0
    for index in by_prefix(sequences):
        sequence = sequences[index]
        num_shared = common_length(tokens[path], sequence)
        added = size + np.arange(len(sequence) - num_shared)
        size += len(added)
        path = np.concatenate([path[:num_shared], added])
        paths[index] = path
        tokens[path] = sequence
        positions[path] = np.arange(len(path))
        ends[path] = size
        counts[path] += 1
    return Nodes(tokens[:size], positions[:size], ends[:size], counts[:size], paths)


def attention_mask(
    model: PreTrainedModel, ends_bs: Tensor, positions_bs: Tensor
) -> Tensor | dict[str, Tensor]:
    """Returns the attention mask [B, 1, S, S] for rows of trees, in the form that the model takes.

    A model with sliding windows in some layers takes one mask for each type of layer.
    """
    index_s = torch.arange(ends_bs.shape[1], device=ends_bs.device)
    # Entry [b, i, j] says whether query i sees key j, which it does if j <= i < ends[j].
    is_ancestor_bss = (index_s <= index_s[:, None]) & (index_s[:, None] < ends_bs[:, None])
    if not has_sliding_layers(model):
        return _as_mask(model, is_ancestor_bss)
    window = model.config.get_text_config().sliding_window
    is_near_bss = positions_bs[:, None] > positions_bs[..., None] - window
    return {
        _FULL: _as_mask(model, is_ancestor_bss),
        _SLIDING: _as_mask(model, is_ancestor_bss & is_near_bss),
    }


def _as_mask(model: PreTrainedModel, sees_bss: Tensor) -> Tensor:
    """Converts a boolean mask to an additive one, except for sdpa attention without autocast.

    An additive mask saves a conversion in each layer. However, sdpa needs it in the type of the
    queries, which is certain only under autocast.
    """
    device_type = sees_bss.device.type
    is_autocast = torch.is_autocast_enabled(device_type)
    if not is_autocast and model.config.get_text_config()._attn_implementation == "sdpa":
        return sees_bss[:, None]
    dtype = torch.get_autocast_dtype(device_type) if is_autocast else model.dtype
    mask_bss = torch.full_like(sees_bss, torch.finfo(dtype).min, dtype=dtype)
    return mask_bss.masked_fill_(sees_bss, 0.0)[:, None]


def nodes_max(model: PreTrainedModel) -> int:
    """Returns the most nodes that a tree may have for this model.

    A tree must fit the model's tables of positions, and any attention window that the tree's mask
    does not reproduce.
    """
    config = model.config.get_text_config()
    windows = () if has_sliding_layers(model) else _WINDOW_KEYS
    limits = [getattr(config, key, None) for key in (*windows, "max_position_embeddings")]
    rope = getattr(config, "rope_parameters", None) or {}
    if rope.get("rope_type") == "longrope":  # a longer example would change all others' rotation
        limits.append(rope.get("original_max_position_embeddings"))
    valid_limits = [limit for limit in limits if isinstance(limit, int) and limit > 0]
    return min([NODES_MAX, *valid_limits])


def has_sliding_layers(model: PreTrainedModel) -> bool:
    """Returns whether some layers have a sliding window, and any others have full attention."""
    layer_types = set(getattr(model.config.get_text_config(), "layer_types", None) or ())
    return layer_types - {_FULL} == {_SLIDING}
