"""Causal attention with sliding window and soft cap, in linear memory.

Shapes: B sequences, H query heads, K key-value heads, W queries, L keys, D head size.
"""

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

QUERIES_AT_ONCE = 256
"""Queries per attention call. At 8,000 keys, their float64 scores take 16 MB per head."""
FOLDED_WIDTH_MAX = 32
"""Up to this many queries, the heads that share keys are folded into one head.

With few queries, as in a speculative draft, reading the keys takes much of the time.
"""


@dataclass(frozen=True, slots=True)
class Window:
    """A sliding attention window: a query sees the last `size` tokens, including its own.

    Layers receive this object in place of an attention mask.
    """

    size: int


def causal_mask(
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


def first_seen(position: int, window: Window | None) -> int:
    """Returns the position of the first key that a query sees."""
    return 0 if window is None else max(0, position + 1 - window.size)


def attend(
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


def attend_whole(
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
        first = first_seen(start, window)
        end = min(length, start + QUERIES_AT_ONCE)
        position_1W = torch.arange(start, end, device=query_BHLD.device)[None]
        mask = causal_mask(position_1W, first, end, window, query_BHLD.dtype)
        key = key_BKLD[:, :, first:end]
        value = value_BKLD[:, :, first:end]
        outputs.append(attend(query_BHLD[:, :, start:end], key, value, mask, scaling, softcap))
    return torch.cat(outputs, dim=2)
