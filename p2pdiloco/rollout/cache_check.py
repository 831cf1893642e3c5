"""Finds out how a model can be decoded with transformers' own cache, and how large that cache is.

Like model_check.py, it decodes two sequences and compares their logits with those of plain passes.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.errors import UnsupportedModelError
from p2pdiloco.rollout.model_check import (
    refusing_errors,
    require_same,
    trial_sequences,
    unmodified_logits,
)
from p2pdiloco.rollout.padded_batch import PaddedBatch

_DECODED_TOKENS = 3
"""The last tokens of each test sequence, which are decoded one by one."""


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

    def require(abilities: Abilities) -> Abilities:
        with refusing_errors(model):
            decoded = _decoded(model, sequences, abilities)
            for wanted_TV, got_TV in zip(expected, decoded, strict=True):
                length = min(len(wanted_TV), len(got_TV))
                require_same(model, wanted_TV[:length], got_TV[:length])
            if abilities.chunks:
                _require_continued_states(model)
        return abilities

    *better, least = (Abilities(*each) for each in product((True, False), repeat=2))
    for abilities in better:
        try:
            return require(abilities)
        except UnsupportedModelError:
            continue
    return require(least)


@torch.inference_mode()
def measure_row(model: PreTrainedModel) -> RowSize:
    """Measures the cache of a short and a longer sequence. A token counts as at least a byte."""
    longer, shorter = trial_sequences(model)
    sizes = []
    for tokens in (longer, shorter):
        batch = PaddedBatch(model)
        batch.advance([tokens])
        sizes.append(batch.num_bytes)
    token_bytes = max(1, -((sizes[1] - sizes[0]) // (len(longer) - len(shorter))))
    return RowSize(sizes[1], token_bytes)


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
