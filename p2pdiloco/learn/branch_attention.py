"""Attention for prefix trees on a GPU, in one causal call for each branch and without a mask.

With a mask, torch computes every pair of a row, and cannot use FlashAttention. Here, a *branch* is
the tokens that one sequence adds to its tree, and a *segment* is a run of tokens between two forks.
The sequences "a b c" and "a b d" give the row "a b c d", with the segments "a b", "c" and "d", and
the branches "a b c" and "d". The queries of "d" get the keys of the segments on its path: "a b d".

A branch thus attends to all its ancestors, and causally to itself. That is `causal_lower_right`,
which both FlashAttention and the memory-efficient kernel compute without a mask.

Shapes: B rows, S nodes, H heads of queries, G heads of keys, D values in a head, and in a branch Q
queries and K keys.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor
from torch.nn.attention.bias import CausalBias, causal_lower_right
from torch.utils.checkpoint import checkpoint
from transformers import PreTrainedModel
from transformers.integrations import sdpa_attention
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from p2pdiloco.learn.prefix_tree import Nodes, has_sliding_layers
from p2pdiloco.models.hardware.accelerators import traits_of
from p2pdiloco.patching import patch

CALL_PAIRS = 1 << 17
"""The pairs of tokens that take as long as launching one branch's operations. This is an estimate:
0.2 ms, at 25 TFLOPS and a width of 2,560."""

KEPT_KEYS_PER_NODE = 1.25
"""Each branch has a copy of its ancestors' keys. If that makes more keys than this, none is kept,
and the backward pass computes the attention again."""

_CALL_PAIRS: WeakKeyDictionary[torch.nn.Module, int] = WeakKeyDictionary()
"""The cost of a call, for each model to which this attention is applied."""


class Branches(NamedTuple):
    """The branches of a batch whose rows are laid end to end."""

    segment_lengths: list[int]
    lengths: list[int]
    """The number of tokens in each branch."""
    paths: list[list[int]]
    """The indices of the segments from the root to each branch's leaf."""


def is_supported(model: PreTrainedModel) -> bool:
    """Returns whether this attention suits the model and its device.

    A CPU has `cpu_attention.py`, and a Mac would compile a graph for each branch. The fused kernels
    take a sliding window only as a mask.
    """
    traits = traits_of(model.device)
    if traits.kind == "cpu" or traits.caches_shapes or has_sliding_layers(model):
        return False
    return bool(model.config.get_text_config()._attn_implementation == "sdpa")


def is_cheaper(num_calls: int, num_rows: int, width: int, call_pairs: int = CALL_PAIRS) -> bool:
    """Returns whether the calls cost less than they save, which is at least half of all pairs."""
    return num_calls * call_pairs <= num_rows * width**2 / 2


@contextmanager
def applied(model: PreTrainedModel, call_pairs: int = CALL_PAIRS) -> Iterator[None]:
    """Lets the model take `Branches` within the block, which must include the backward pass."""
    original = ALL_ATTENTION_FUNCTIONS["sdpa"]

    def attend(*inputs: Any, branches: Branches | None = None, **options: Any) -> Any:
        if branches is None:
            return original(*inputs, **options)
        _module, query, key, value, *_mask = inputs
        return _attend(query, key, value, branches, **options), None

    ALL_ATTENTION_FUNCTIONS["sdpa"] = attend
    _CALL_PAIRS[model] = call_pairs
    try:
        yield
    finally:
        ALL_ATTENTION_FUNCTIONS["sdpa"] = original
        del _CALL_PAIRS[model]


def find_branches(model: torch.nn.Module, trees: Sequence[Nodes], width: int) -> Branches | None:
    """Returns the branches of trees that are padded to `width`, or None if they take a mask.

    They take a mask outside of `applied`, and where that costs less than a call for each branch.
    """
    num_calls = sum(len(tree.paths) for tree in trees)
    if model not in _CALL_PAIRS or not is_cheaper(num_calls, len(trees), width, _CALL_PAIRS[model]):
        return None
    ends_bs = np.full((len(trees), width), width)  # A row's padding is one more branch.
    for index, tree in enumerate(trees):
        ends_bs[index, : len(tree.ends)] = tree.ends
        ends_bs[index] += index * width
    ends = ends_bs.ravel()
    # `ends` has the index after each node's last descendant, which the nodes of a segment share.
    starts = np.flatnonzero(np.diff(ends, prepend=0)).tolist()
    branches = Branches([], [], [])
    path: list[int] = []
    branch_start = 0
    for segment, (start, stop) in enumerate(pairwise([*starts, len(ends)])):
        ancestors = [each for each in path if ends[starts[each]] > start]
        path = [*ancestors, segment]
        branches.segment_lengths.append(stop - start)
        if ends[start] == stop:  # a leaf
            branches.lengths.append(stop - branch_start)
            branches.paths.append(path)
            branch_start = stop
    return branches


def _attend(
    query_bhsd: Tensor,
    key_bgsd: Tensor,
    value_bgsd: Tensor,
    branches: Branches,
    dropout: float = 0.0,
    scaling: float | None = None,
    **options: object,
) -> Tensor:
    """Returns the output [B, S, H, D]."""
    if any(options.get(name) is not None for name in ("position_bias", "softcap")):
        raise ValueError("this architecture changes the scores of attention")
    # `causal_lower_right` calls the kernels directly, so autocast would not reach them.
    device_type = query_bhsd.device.type
    is_autocast = torch.is_autocast_enabled(device_type)
    dtype = torch.get_autocast_dtype(device_type) if is_autocast else query_bhsd.dtype

    def split(values_bhsd: Tensor, lengths: list[int]) -> Sequence[Tensor]:
        return values_bhsd.to(dtype).transpose(1, 2).flatten(0, 1).split_with_sizes(lengths)

    keys = split(key_bgsd, branches.segment_lengths)
    values = split(value_bgsd, branches.segment_lengths)
    attend = partial(_attend_branch, dropout, scaling)
    num_keys = sum(branches.segment_lengths[each] for path in branches.paths for each in path)
    if num_keys > KEPT_KEYS_PER_NODE * sum(branches.lengths):
        attend = partial(checkpoint, attend, use_reentrant=False, preserve_rng_state=dropout > 0)
    outputs = []
    for query_qhd, path in zip(split(query_bhsd, branches.lengths), branches.paths, strict=True):
        segments = [each for segment in path for each in (keys[segment], values[segment])]
        outputs.append(attend(query_qhd, *segments))
    return torch.unflatten(torch.cat(outputs), 0, (len(query_bhsd), -1))


def _attend_branch(
    dropout: float, scale: float | None, query_qhd: Tensor, *segments: Tensor
) -> Tensor:
    """Returns the output [Q, H, D]. `segments` alternates between keys and values.

    They are separate arguments, because a checkpointed layer would not free tensors in a list.
    """
    query_1hqd = _heads_first(query_qhd)
    key_1gkd = _heads_first(torch.cat(segments[0::2]))
    value_1gkd = _heads_first(torch.cat(segments[1::2]))
    if not sdpa_attention.use_gqa_in_sdpa(None, key_1gkd, value_1gkd):
        repeats = query_1hqd.shape[1] // key_1gkd.shape[1]
        key_1gkd = sdpa_attention.repeat_kv(key_1gkd, repeats)
        value_1gkd = sdpa_attention.repeat_kv(value_1gkd, repeats)
    output_1hqd = torch.nn.functional.scaled_dot_product_attention(
        query_1hqd,
        key_1gkd,
        value_1gkd,
        attn_mask=_lower_right(len(query_qhd), key_1gkd.shape[2]),
        dropout_p=dropout,
        scale=scale,
        enable_gqa=key_1gkd.shape[1] < query_1hqd.shape[1],
    )
    return output_1hqd.transpose(1, 2).squeeze(0)


def _heads_first(values_qhd: Tensor) -> Tensor:
    return values_qhd.unsqueeze(0).transpose(1, 2)


def _lower_right(num_queries: int, num_keys: int) -> CausalBias:
    """Returns `causal_lower_right`, without the 8 bytes a pair that its constructor allocates."""
    bias = causal_lower_right(0, 0)
    patch(bias, "seq_len_q", num_queries)
    patch(bias, "seq_len_kv", num_keys)
    return bias
