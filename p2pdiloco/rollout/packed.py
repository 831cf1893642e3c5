"""One forward pass over the new tokens of many sequences, without padding.

A transformers model runs on a single input of T tokens, in which the sequences follow each other
with explicit positions. Its matrix products therefore see no padding. Only attention tells the
sequences apart: our attention function (`ATTENTION`, installed by `prepare`) writes the new keys
and values into the cache, and attends group by group.

Each sequence has a row of the KV cache (cache.py), and its new tokens are a *segment*. Neighbouring
rows attend as a *group*, whose queries are padded to one width and so form a grid. For example, if
row 0 has the new tokens 0 to 2 of the pass and row 1 has token 3, the grid is
[[0, 1, 2], [3, padding, padding]].

An architecture works if its tokens interact only through causal attention, with or without a
sliding window and a soft cap. model_check.py refuses all others.

Called without a `packed` argument, the same model is a plain causal model, whose attention needs
only linear memory.

Shapes: T new tokens of the pass, B sequences, R rows of a group, W its width, L its longest
context, H query heads, K key-value heads, D head size, V vocabulary, P = R * W cells of a group.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention
from transformers import AttentionInterface, AttentionMaskInterface, PreTrainedModel

from p2pdiloco.rollout.cache import Rows

ATTENTION = "p2pdiloco_packed"
WIDTH_SHARED_MAX = 32
"""Segments up to this long share one padded group over all rows; a longer one is a group by itself,
so that a chunk of a prompt does not pad the others."""

QUERIES_AT_ONCE = 256
"""Queries per attention call. At 8,000 keys, their float32 scores take 8 MB per head."""
FOLDED_WIDTH_MAX = 32
"""Up to this many queries, the heads that share keys are folded into one head.

With few queries, as in a speculative draft, reading the keys takes much of the time.
"""


@dataclass(frozen=True, slots=True)
class Segment:
    """The new tokens of one sequence, which follow the `start` tokens that its row holds."""

    row: int
    start: int
    tokens: Sequence[int]

    @property
    def end(self) -> int:
        """Tokens of the sequence that the row holds after the pass."""
        return self.start + len(self.tokens)


@dataclass(frozen=True, slots=True)
class Window:
    """A sliding attention window: a query sees the last `size` tokens, including its own.

    Layers receive this object in place of an attention mask.
    """

    size: int


@dataclass(frozen=True, slots=True)
class _Group:
    """The cache rows [first, first + R), which attend in one call.

    Padding repeats the first token of the pass, and its output is dropped.
    """

    first: int
    num_rows: int
    tokens: slice
    """The group's span of the pass."""
    length: int
    """L, the group's longest context."""
    source_RW: Tensor | None
    """Index of the token of the pass in each cell of the grid. None if there is no padding and the
    tokens come in the order of the rows."""
    cell_T: Tensor
    """The flat index of the cell of each token of the group, in the order of the pass."""
    positions: list[list[int]]
    """The position of each cell. Padding has the lowest position of the group."""
    _views: dict[Window | None, tuple[slice, Tensor | None]] = field(default_factory=dict)

    def view(self, window: Window | None, like: Tensor) -> tuple[slice, Tensor | None]:
        """Returns the slots that any query sees, and their mask.

        The mask is None if every query sees all of these slots. It has the device and dtype of
        `like`, and is computed once for all layers with the same sliding window.
        """
        if window not in self._views:
            lowest = min(map(min, self.positions))
            first = _first_seen(lowest, window)
            mask = None
            # No mask is needed if every query is at the last position.
            if lowest < self.length - 1:
                position_RW = torch.tensor(self.positions, device=like.device)
                mask = _causal_mask(position_RW, first, self.length, window, like.dtype)
            self._views[window] = slice(first, self.length), mask
        return self._views[window]


class Packed:
    """The layout of one pass's tokens. The segments must be sorted by `in_pass_order`."""

    def __init__(self, segments: Sequence[Segment], rows: Rows) -> None:
        self._rows = rows
        device = rows.device
        self.positions_T = torch.tensor(
            [p for s in segments for p in range(s.start, s.end)], device=device
        )
        self.tokens_T = torch.tensor([t for s in segments for t in s.tokens], device=device)
        self._rows_T = torch.tensor([s.row for s in segments for _ in s.tokens], device=device)
        self._groups = self._grouped(segments)

    def attend(
        self,
        layer: int,
        query_THD: Tensor,
        key_TKD: Tensor,
        value_TKD: Tensor,
        scaling: float | None,
        window: Window | None = None,
        softcap: float | None = None,
    ) -> Tensor:
        """Stores the layer's new keys and values, and returns the attention output [T, H, D]."""
        keys, values = self._rows.layers[layer]
        keys[self._rows_T, :, self.positions_T] = key_TKD
        values[self._rows_T, :, self.positions_T] = value_TKD
        outputs = [
            _attend_group(group, query_THD, keys, values, scaling, window, softcap)
            for group in self._groups
        ]
        return outputs[0] if len(outputs) == 1 else torch.cat(outputs)

    def _grouped(self, segments: Sequence[Segment]) -> list[_Group]:
        groups: list[_Group] = []
        num_shared = sum(1 for s in segments if len(s.tokens) <= WIDTH_SHARED_MAX)
        if num_shared:
            groups.append(self._group(segments[:num_shared], 0))
        offset = sum(len(s.tokens) for s in segments[:num_shared])
        for segment in segments[num_shared:]:
            groups.append(self._group([segment], offset))
            offset += len(segment.tokens)
        return groups

    def _group(self, segments: Sequence[Segment], offset: int) -> _Group:
        """Returns the group of these segments, whose tokens begin at `offset` in the pass."""
        device = self._rows.device
        first = min(s.row for s in segments)
        # Rows in between that have no segment here are all padding.
        num_rows = max(s.row for s in segments) + 1 - first
        width = max(len(s.tokens) for s in segments)
        source = [[0] * width for _ in range(num_rows)]
        lowest = min(s.start for s in segments)
        position = [[lowest] * width for _ in range(num_rows)]
        cells: list[int] = []
        start = offset
        for segment in segments:
            row = segment.row - first
            num_tokens = len(segment.tokens)
            source[row][:num_tokens] = range(offset, offset + num_tokens)
            position[row][:num_tokens] = range(segment.start, segment.end)
            cells += range(row * width, row * width + num_tokens)
            offset += num_tokens
        is_whole = cells == list(range(num_rows * width))
        return _Group(
            first,
            num_rows,
            slice(start, offset),
            max(s.end for s in segments),
            None if is_whole else torch.tensor(source, device=device),
            torch.tensor(cells, device=device),
            position,
        )


def in_pass_order(segments: Sequence[Segment]) -> list[Segment]:
    """Sorts segments as `Packed` needs them: the short ones, which share a group, come first."""
    return sorted(segments, key=lambda segment: len(segment.tokens) > WIDTH_SHARED_MAX)


def prepare(model: PreTrainedModel) -> None:
    """Puts the model into evaluation mode without gradients, and installs our attention."""
    AttentionInterface.register(ATTENTION, _attention)
    AttentionMaskInterface.register(ATTENTION, _window)
    model.set_attn_implementation(ATTENTION)
    model.eval().requires_grad_(False)


def num_positions(model: PreTrainedModel) -> int:
    """Returns the length of the longest sequence that the engine can compute with this model.

    Learned position embeddings end there. Beyond its original length, LongRoPE would change the
    embedding of all tokens of a pass.
    """
    config = model.config.get_text_config()
    rope = getattr(config, "rope_parameters", None) or {}
    if rope.get("rope_type") == "longrope":
        return int(rope["original_max_position_embeddings"])
    known: int | None = getattr(config, "max_position_embeddings", None)
    return known or getattr(config, "max_seq_len", None) or sys.maxsize  # MPT has the second name.


def forward(
    model: PreTrainedModel, segments: Sequence[Segment], rows: Rows, wanted: Sequence[int]
) -> Tensor:
    """Runs one packed pass, and returns the logits [len(wanted), V] at the `wanted` tokens.

    The keys and values of all tokens are stored in `rows`.
    """
    packed = Packed(segments, rows)
    logits: Tensor = model(
        input_ids=packed.tokens_T[None],
        position_ids=packed.positions_T[None],
        use_cache=False,
        logits_to_keep=torch.tensor(wanted, dtype=torch.int64, device=rows.device),
        packed=packed,
    ).logits
    return logits[0]


def _causal_mask(
    position_BW: Tensor, first: int, end: int, window: Window | None, dtype: torch.dtype
) -> Tensor:
    """Returns the mask [B, 1, W, L] for the keys at positions [first, end).

    An entry is 0 where the query sees the key, and -inf elsewhere.
    """
    distance_B1WL = position_BW[:, None, :, None] - torch.arange(
        first, end, device=position_BW.device
    )
    is_hidden_B1WL = distance_B1WL < 0
    if window is not None:
        is_hidden_B1WL |= distance_B1WL >= window.size
    return torch.zeros_like(distance_B1WL, dtype=dtype).masked_fill_(is_hidden_B1WL, -torch.inf)


def _first_seen(position: int, window: Window | None) -> int:
    """Returns the position of the first key that a query sees."""
    return 0 if window is None else max(0, position + 1 - window.size)


def _attend(
    query_BHWD: Tensor,
    key_BKLD: Tensor,
    value_BKLD: Tensor,
    mask_B1WL: Tensor | None,
    scaling: float | None,
    softcap: float | None,
) -> Tensor:
    """Returns the attention output [B, H, W, D].

    The soft cap is that of Gemma 2: cap * tanh(score / cap).
    """
    batch, num_heads, width, head_size = query_BHWD.shape
    num_shared = num_heads // key_BKLD.shape[1]
    if softcap is None and width > FOLDED_WIDTH_MAX:
        return scaled_dot_product_attention(
            query_BHWD, key_BKLD, value_BKLD, mask_B1WL, scale=scaling, enable_gqa=num_shared > 1
        )
    # Heads that share their keys become further queries of one head, which reads the keys once.
    query = query_BHWD.reshape(batch, -1, num_shared * width, head_size)
    mask = mask_B1WL
    if mask is not None and width > 1:
        mask = mask.repeat(1, 1, num_shared, 1)
    if softcap is None:
        output = scaled_dot_product_attention(query, key_BKLD, value_BKLD, mask, scale=scaling)
    else:
        scores = (query @ key_BKLD.mT).mul_((scaling or head_size**-0.5) / softcap).tanh_()
        scores.mul_(softcap)
        if mask is not None:
            scores += mask
        output = scores.softmax(dim=-1) @ value_BKLD
    return output.reshape(batch, num_heads, width, -1)


def _attend_whole(
    query_BHLD: Tensor,
    key_BKLD: Tensor,
    value_BKLD: Tensor,
    scaling: float | None,
    window: Window | None,
    softcap: float | None,
) -> Tensor:
    """Returns the attention output [B, H, L, D] of whole sequences, in chunks of queries."""
    length = query_BHLD.shape[2]
    outputs = []
    for start in range(0, length, QUERIES_AT_ONCE):
        first = _first_seen(start, window)
        end = min(length, start + QUERIES_AT_ONCE)
        position_1W = torch.arange(start, end, device=query_BHLD.device)[None]
        mask = _causal_mask(position_1W, first, end, window, query_BHLD.dtype)
        key = key_BKLD[:, :, first:end]
        value = value_BKLD[:, :, first:end]
        outputs.append(_attend(query_BHLD[:, :, start:end], key, value, mask, scaling, softcap))
    return torch.cat(outputs, dim=2)


def _window(local_size: int | None = None, **_options: object) -> Window | None:
    """Implements transformers' mask interface, the only reliable source of a layer's window.

    In place of a mask it returns the `Window`, which transformers passes on to `_attention` as
    `attention_mask`.
    """
    return None if local_size is None else Window(local_size)


def _attention(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Window | Tensor | None,
    scaling: float | None = None,
    packed: Packed | None = None,
    softcap: float | None = None,
    **_options: object,
) -> tuple[Tensor, None]:
    """Implements transformers' attention interface: query [B, H, T, D] to output [B, T, H, D]."""
    if isinstance(attention_mask, Tensor):
        raise ValueError("its layers attend with a mask of their own")
    options = scaling, attention_mask, softcap
    if packed is None:
        return _attend_whole(query, key, value, *options).transpose(1, 2).contiguous(), None
    layer: int = module.layer_idx  # type: ignore[assignment]
    query_THD, key_TKD, value_TKD = (each[0].transpose(0, 1) for each in (query, key, value))
    return packed.attend(layer, query_THD, key_TKD, value_TKD, *options).contiguous()[None], None


def _attend_group(
    group: _Group,
    query_THD: Tensor,
    keys: Tensor,
    values: Tensor,
    scaling: float | None,
    window: Window | None,
    softcap: float | None,
) -> Tensor:
    """Returns the attention output [tokens of the group, H, D]."""
    rows = slice(group.first, group.first + group.num_rows)
    slots, mask = group.view(window, keys)
    if group.source_RW is None:
        query_RWHD = query_THD[group.tokens].reshape(group.num_rows, -1, *query_THD.shape[1:])
    else:
        query_RWHD = query_THD[group.source_RW]
    seen = keys[rows, :, slots], values[rows, :, slots]
    output_RHWD = _attend(query_RWHD.transpose(1, 2), *seen, mask, scaling, softcap)
    output_PHD = output_RHWD.transpose(1, 2).flatten(0, 1)
    return output_PHD if group.source_RW is None else output_PHD[group.cell_T]
