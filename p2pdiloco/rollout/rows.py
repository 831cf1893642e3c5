"""The working KV cache, with one row of slots for each running sequence.

Slot p of a row holds the token at position p. A row is valid up to its sequence's length and has no
holes, since the slots of a rejected draft lie beyond that length and are overwritten. When a
sequence leaves, the last row moves into its place, so a step attends over one contiguous span of
rows. All rows have the length that the longest sequence needs, and are resized only when necessary.

Shapes: K key-value heads, D head size, B slots of a stored span, S scalars of a slot.
"""

import torch
from torch import Tensor
from transformers import PretrainedConfig, PreTrainedModel

LENGTH_STEP = 64
"""Row lengths are multiples of this, so that sequences of similar length cause no resizing."""


class Rows:
    """Keys and values [rows, K, slots, D] of each layer. Unused slots are finite, never NaN."""

    def __init__(self, model: PreTrainedModel) -> None:
        self._shapes = list(map(_head_shape, model.config.get_text_config().per_layer_config))
        """K and D of each layer. In Gemma 4, the global layers differ from the others."""
        self._layer_scalars = [2 * num_heads * head_size for num_heads, head_size in self._shapes]
        self.dtype: torch.dtype = model.dtype
        self.device: torch.device = model.device
        self.num_rows = 0
        self.length = 0
        self.layers = [(self._empty(*shape), self._empty(*shape)) for shape in self._shapes]

    @property
    def slot_bytes(self) -> int:
        """Memory of one token's keys and values in all layers."""
        return sum(self._layer_scalars) * self.dtype.itemsize

    @property
    def num_slots(self) -> int:
        """Slots allocated now."""
        return self.num_rows * self.length

    def resize(self, num_rows: int, length: int) -> None:
        """Resizes the cache, and keeps the slots that exist in both the old and the new shape.

        If memory runs out while shrinking, the rows are still valid.
        """
        kept_rows = min(num_rows, self.num_rows)
        kept_length = min(length, self.length)
        self.num_rows = num_rows
        self.length = length
        for index, (keys, values) in enumerate(self.layers):
            self.layers[index] = (
                _resized(keys, num_rows, length, kept_rows, kept_length),
                _resized(values, num_rows, length, kept_rows, kept_length),
            )

    def move(self, source: int, target: int, length: int) -> None:
        """Copies the first `length` slots of row `source` to row `target`."""
        for pair in self.layers:
            for tensor in pair:
                tensor[target, :, :length] = tensor[source, :, :length]

    def swap(self, one: int, other: int, length: int) -> None:
        """Exchanges the first `length` slots of two rows.

        If memory runs out, nothing has changed.
        """
        size = length * max(num_heads * head_size for num_heads, head_size in self._shapes)
        buffer = torch.empty(size, dtype=self.dtype, device=self.device)
        for pair in self.layers:
            for tensor in pair:
                span_KBD = tensor[one, :, :length]
                saved_KBD = buffer[: span_KBD.numel()].view(span_KBD.shape)
                saved_KBD.copy_(span_KBD)
                tensor[one, :, :length] = tensor[other, :, :length]
                tensor[other, :, :length] = saved_KBD

    def stored(self, row: int, start: int, end: int) -> Tensor:
        """Returns a copy [B, S] of the slots [start, end) of a row."""
        spans_KBD = (tensor[row, :, start:end] for pair in self.layers for tensor in pair)
        return torch.cat([span.transpose(0, 1).flatten(1) for span in spans_KBD], dim=1)

    def load(self, row: int, slots: Tensor, *more: Tensor) -> None:
        """Fills the first slots of a row with spans [B, S], joined a layer at a time."""
        by_layer = [torch.split(span, self._layer_scalars, dim=1) for span in (slots, *more)]
        for index, (keys, values) in enumerate(self.layers):
            stored_B2KD = torch.cat([span[index] for span in by_layer]).view(
                -1, 2, *self._shapes[index]
            )
            keys[row, :, : len(stored_B2KD)] = stored_B2KD[:, 0].transpose(0, 1)
            values[row, :, : len(stored_B2KD)] = stored_B2KD[:, 1].transpose(0, 1)

    def _empty(self, num_heads: int, head_size: int) -> Tensor:
        return torch.zeros(0, num_heads, 0, head_size, dtype=self.dtype, device=self.device)


def _head_shape(layer: PretrainedConfig) -> tuple[int, int]:
    heads = layer.num_attention_heads
    num_heads = getattr(layer, "num_key_value_heads", None) or heads
    return num_heads, getattr(layer, "head_dim", None) or layer.hidden_size // heads


def _resized(old: Tensor, num_rows: int, length: int, kept_rows: int, kept_length: int) -> Tensor:
    new = old.new_zeros(num_rows, old.shape[1], length, old.shape[3])
    new[:kept_rows, :, :kept_length] = old[:kept_rows, :, :kept_length]
    return new
