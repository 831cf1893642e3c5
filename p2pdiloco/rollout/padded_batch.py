"""A batch of sequences in transformers' own cache, which sequences can join and leave.

The model never computes a padding token, because that could reach a recurrent state or a
convolution. Each prompt is computed as a batch of its own, whose cache is then joined to the
others. Only stored keys and values are padded, on the left, and the attention mask hides them.

Not every model's cache allows all of that. Like model_check.py, `proven_abilities` decodes two
sequences, and compares their logits with those of plain passes.

Shapes: R rows, T new tokens of each row, N tokens that need logits, V vocabulary.
"""

import inspect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product

import torch
from torch import Tensor
from torch.nn.functional import pad
from transformers import PreTrainedModel
from transformers.cache_utils import (
    Cache,
    DynamicCache,
    DynamicCompressedLayer,
    DynamicLayer,
    DynamicSlidingWindowLayer,
    LinearAttentionLayer,
)

from p2pdiloco.errors import UnsupportedModelError
from p2pdiloco.rollout.model_check import (
    refusing_errors,
    require_same,
    trial_sequences,
    unmodified_logits,
)

_DECODED_TOKENS = 3
"""The last tokens of each test sequence, which are decoded one by one."""


class PaddedBatch:
    """The cache of some sequences. If a call runs out of memory, the batch must be cleared."""

    def __init__(self, model: PreTrainedModel) -> None:
        self._model = model
        self._takes_positions = "position_ids" in inspect.signature(model.forward).parameters
        self._cache: Cache | None = None
        """The model makes it in the first pass, since some models have a class of their own."""
        self.lengths: list[int] = []
        """The number of tokens that each row holds."""

    @property
    def width(self) -> int:
        """The length to which all rows are padded."""
        return max(self.lengths, default=0)

    @property
    def num_bytes(self) -> int:
        """The size of all tensors in the cache."""
        return sum(tensor.nbytes for tensor in _tensors_in(self._cache))

    @property
    def recurrent_states(self) -> list[Tensor]:
        layers = getattr(self._cache, "layers", ())
        return list(_tensors_in([getattr(layer, "recurrent_states", None) for layer in layers]))

    def advance(self, tokens: Sequence[Sequence[int]], num_last: int = 1) -> Tensor:
        """Appends T tokens to each row, and returns the logits [R, N, V] of the last `num_last`."""
        device = self._model.device
        num_new = len(tokens[0])
        self.lengths = self.lengths or [0] * len(tokens)
        lengths_R1 = torch.tensor(self.lengths, device=device)[:, None]
        inputs: dict[str, object] = {"input_ids": torch.tensor(tokens, device=device)}
        if self._takes_positions:
            inputs["position_ids"] = lengths_R1 + torch.arange(num_new, device=device)
        if self._has_padding:
            slots = torch.arange(self.width + num_new, device=device)
            inputs["attention_mask"] = (slots >= self.width - lengths_R1).long()
        if getattr(self._model.config.get_text_config(), "output_router_logits", False):
            inputs["output_router_logits"] = False  # The balancing loss would fail on the mask.
        output = self._model(**inputs, cache=self._cache, use_cache=True, logits_to_keep=num_last)
        self._cache = output.get("cache")
        if self._cache is None:
            raise TypeError("the model returns no cache")
        self.lengths = [length + num_new for length in self.lengths]
        logits_RNV: Tensor = output.logits[:, -num_last:]
        return logits_RNV

    def join(self, other: PaddedBatch) -> None:
        """Moves the rows of the other batch to the end of this one, a layer at a time."""
        if self.lengths:
            their_layers = other._layers()
            for layer in self._layers():
                _join_layer(layer, their_layers.pop(0))
            self._set_lengths(self.lengths + other.lengths)
        else:
            self._cache = other._cache
            self.lengths = other.lengths
        other.clear()

    def select(self, rows: Sequence[int]) -> None:
        """Keeps these rows, in this order. A row that is listed several times is copied."""
        if not rows:
            self.clear()
        elif list(rows) != list(range(len(self.lengths))):
            rows_R = torch.tensor(rows, device=self._model.device)
            for layer in self._layers():
                layer.reorder_cache(rows_R)
            self._set_lengths([self.lengths[row] for row in rows])

    def clear(self) -> None:
        self._cache = None
        self.lengths = []

    @property
    def _has_padding(self) -> bool:
        if min(self.lengths) == self.width:
            return False
        return any(isinstance(layer, DynamicLayer) for layer in self._layers())

    def _layers(self) -> list[DynamicLayer | LinearAttentionLayer]:
        if self._cache is None or type(self._cache) is not DynamicCache:
            raise TypeError(f"the rows of a {type(self._cache).__name__} cannot be rearranged")
        return self._cache.layers  # type: ignore[no-any-return]

    def _set_lengths(self, lengths: list[int]) -> None:
        self.lengths = lengths
        for layer in self._layers():
            _set_width(layer, self.width)


@dataclass(frozen=True, slots=True)
class Abilities:
    """What a model's cache allows beyond decoding one sequence token by token."""

    batches: bool
    """Whether sequences of different lengths can be decoded together."""
    chunks: bool
    """Whether a pass of several tokens can continue a sequence."""


@dataclass(frozen=True, slots=True)
class RowSize:
    """The memory of one sequence's cache. Sliding windows count as if they kept all tokens."""

    state_bytes: int
    """The part that does not grow, such as recurrent states."""
    token_bytes: int

    def of(self, length: int) -> int:
        return self.state_bytes + length * self.token_bytes


@torch.inference_mode()
def proven_abilities(model: PreTrainedModel) -> Abilities:
    """Returns the most abilities with which the model decodes correctly.

    Raises `UnsupportedModelError` if it does not even decode correctly without any.
    """
    sequences = trial_sequences(model)
    with refusing_errors(model):
        expected = unmodified_logits(model, sequences)

    def checked(abilities: Abilities) -> Abilities:
        with refusing_errors(model):
            decoded = _decoded(model, sequences, abilities)
            for wanted_TV, got_TV in zip(expected, decoded, strict=True):
                length = min(len(wanted_TV), len(got_TV))
                require_same(model, wanted_TV[:length], got_TV[:length])
            if abilities.chunks:
                _require_continued_states(model)
        return abilities

    # The order is: both abilities, only batches, only chunks, and neither.
    *better, least = (Abilities(*each) for each in product((True, False), repeat=2))
    for abilities in better:
        try:
            return checked(abilities)
        except UnsupportedModelError:
            continue
    return checked(least)


@torch.inference_mode()
def measure_row(model: PreTrainedModel) -> RowSize:
    """Measures the cache of a short and a longer sequence. A token counts as at least a byte."""
    longer, shorter = trial_sequences(model)
    sizes = []
    for tokens in (longer, shorter):
        batch = PaddedBatch(model)
        batch.advance([tokens])
        sizes.append(batch.num_bytes)
    longer_bytes, shorter_bytes = sizes
    # This is the growth per token, rounded up.
    token_bytes = max(1, -((shorter_bytes - longer_bytes) // (len(longer) - len(shorter))))
    return RowSize(shorter_bytes, token_bytes)


def _join_layer(layer: object, other: object) -> None:
    """Appends the other layer's rows to the layer. A layer may be of several of these kinds."""
    if isinstance(layer, DynamicLayer) and isinstance(other, DynamicLayer) and layer.is_initialized:
        layer.keys = _joined(layer.keys, other.keys, pads_left=True)
        layer.values = _joined(layer.values, other.values, pads_left=True)
    if isinstance(layer, DynamicCompressedLayer) and isinstance(other, DynamicCompressedLayer):
        # These states are numbered from the sequence's first token, whatever its padding.
        for name, states in layer.compressed_states.items():
            theirs = other.compressed_states[name]
            layer.compressed_states[name] = _joined(states, theirs, pads_left=False)
        _join_states(layer.compression_tails, other.compression_tails)
    if isinstance(layer, LinearAttentionLayer) and isinstance(other, LinearAttentionLayer):
        _join_states(layer.conv_states, other.conv_states)
        _join_states(layer.recurrent_states, other.recurrent_states)


def _join_states(states: dict[object, Tensor | None], others: dict[object, Tensor]) -> None:
    """Joins states whose size does not depend on the length."""
    for name, state in states.items():
        if state is not None:
            states[name] = torch.cat([state, others[name]])


def _joined(first: Tensor, second: Tensor, *, pads_left: bool) -> Tensor:
    """Concatenates two tensors [R, ..., length, size], and pads the shorter one with zeros."""
    length = max(first.shape[-2], second.shape[-2])

    def padded(tensor: Tensor) -> Tensor:
        missing = length - tensor.shape[-2]
        return pad(tensor, (0, 0, missing, 0) if pads_left else (0, 0, 0, missing))

    return torch.cat([padded(first), padded(second)])


def _set_width(layer: object, width: int) -> None:
    """Drops the padding that all rows have in common, and corrects the layer's count of tokens."""
    if isinstance(layer, DynamicLayer) and layer.is_initialized:
        layer.keys = layer.keys[..., -width:, :]
        layer.values = layer.values[..., -width:, :]
    if isinstance(layer, DynamicSlidingWindowLayer):
        layer.cumulative_length = width
    if isinstance(layer, DynamicCompressedLayer):
        for name, states in layer.compressed_states.items():
            layer.compressed_states[name] = states[:, :width]
    if isinstance(layer, LinearAttentionLayer):
        layer.cumulative_length_linear.fill_(width)


def _tensors_in(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _tensors_in(item)
    elif isinstance(value, dict):
        yield from _tensors_in(list(value.values()))
    elif hasattr(value, "__dict__"):
        yield from _tensors_in(vars(value))


def _decoded(
    model: PreTrainedModel, sequences: Sequence[Sequence[int]], abilities: Abilities
) -> list[Tensor]:
    """Returns the logits [T, V] of the leading tokens of each sequence, as the engine gets them."""
    logits: list[list[Tensor]] = [[] for _ in sequences]

    def advance(batch: PaddedBatch, rows: Sequence[int], num_tokens: int) -> None:
        tokens = [sequences[row][len(logits[row]) :][:num_tokens] for row in rows]
        for row, logits_TV in zip(rows, batch.advance(tokens, num_tokens), strict=True):
            logits[row].extend(logits_TV)

    batches = [PaddedBatch(model) for _ in sequences]
    for row, batch in enumerate(batches):
        num_prompt_tokens = len(sequences[row]) - _DECODED_TOKENS
        if abilities.chunks:
            advance(batch, [row], num_prompt_tokens // 2)
        advance(batch, [row], num_prompt_tokens - len(logits[row]))
    longer, shorter = batches
    if abilities.batches:
        longer.join(shorter)
        for _ in range(_DECODED_TOKENS - 1):
            advance(longer, [0, 1], 1)
        longer.select([1])
        advance(longer, [1], 1)
    else:
        # Taking turns exposes a model that keeps a state outside its cache.
        for _ in range(_DECODED_TOKENS):
            advance(longer, [0], 1)
            advance(shorter, [1], 1)
    return [torch.stack(of_row) for of_row in logits]


def _require_continued_states(model: PreTrainedModel) -> None:
    """Refuses a model whose passes of several tokens ignore the recurrent state, as Mamba's do.

    The rounding of 16-bit logits could hide that, but a state of NaNs cannot be overlooked.
    """
    batch = PaddedBatch(model)
    batch.advance([[0, 0]])
    states = batch.recurrent_states
    for state in states:
        state.fill_(torch.nan)
    if states and batch.advance([[0, 0]]).isfinite().all():
        raise ValueError("a chunk of a prompt ignores the recurrent state")
