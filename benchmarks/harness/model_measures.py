"""Measures models for benchmarks and tests: their losses, and how far several have drifted apart.

Factored Gossip DiLoCo (arXiv 2606.22768) watches the Jensen-Shannon distance between the workers'
output distributions on a fixed probe batch, which foretells loss spikes where the distance of
parameters does not. For several workers it is the mean over all pairs. Pairs are our choice, and
may differ from the paper's averaging: a pair is what two nodes that have just exchanged parameters
can measure.

Shapes: B sequences, S tokens, N = B S positions, V vocabulary.
"""

import itertools
from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch

from p2pdiloco.data.records import Example
from p2pdiloco.learn.evaluate import example_losses, in_pieces
from p2pdiloco.learn.loss import batch_loss
from p2pdiloco.learn.packing import Batch
from p2pdiloco.learn.pass_context import as_in_training
from p2pdiloco.learn.predictions import prediction_distance
from p2pdiloco.learn.text import Text
from p2pdiloco.optim.merge import Vector, norm

_BATCH_TOKENS = 8192
"""Tokens per evaluation batch, where memory allows."""


def total_loss(model: torch.nn.Module, examples: Iterable[Example]) -> float:
    """Returns the summed loss of all target tokens, in nats."""
    return sum(each.loss * each.weight for each in example_losses(model, examples))


def held_out_loss(
    model: torch.nn.Module, text: Text, sequence_length: int, windows_per_block: int = 4
) -> float:
    """Returns the mean nats per byte, over windows that are spread evenly in each held-out block.

    A loss per byte makes models with different tokenizers comparable.
    """
    windows = _held_out_windows(text, sequence_length, windows_per_block)
    device = next(model.parameters()).device

    def summed_loss(piece: slice) -> float:
        batch = torch.from_numpy(np.stack(windows[piece]).astype(np.int64))
        return _next_token_loss(model, batch.to(device)).item() * len(batch)

    batch_size = max(1, _BATCH_TOKENS // len(windows[0]))
    with as_in_training(model):
        sums = in_pieces(model, summed_loss, len(windows), batch_size)
    return sum(sums) / len(windows) / text.held_out_bytes_per_token


def probe_batch(text: Text, sequence_length: int, num_sequences: int) -> torch.Tensor:
    """Returns the starts of evenly spaced held-out blocks, as int64 [num_sequences, S].

    The batch is the same on every node. S is `sequence_length`, unless a block is shorter.
    """
    width = min(sequence_length, *(len(part) for part in text.held_out))
    blocks = np.linspace(0, len(text.held_out) - 1, num_sequences).astype(int)
    starts = [text.held_out[block].start for block in blocks]
    rows = [text.tokens[start : start + width] for start in starts]
    return torch.from_numpy(np.stack(rows).astype(np.int64))


def output_disagreement(distributions: Sequence[Vector]) -> float:
    """Returns the mean Jensen-Shannon distance over all pairs of distributions, each f32 [N, V]."""
    return _mean_over_pairs(distributions, prediction_distance)


def parameter_disagreement(vectors: Sequence[Vector]) -> float:
    """Returns the mean Euclidean distance over all pairs of the workers' flat parameters."""
    return _mean_over_pairs(vectors, lambda a, b: norm(a - b))


def _held_out_windows(text: Text, sequence_length: int, windows_per_block: int) -> list[np.ndarray]:
    """Returns views of `sequence_length` + 1 tokens, or of fewer if a held-out block is shorter."""
    width = min(sequence_length + 1, *(len(part) for part in text.held_out))
    starts = [
        int(start)
        for part in text.held_out
        for start in np.linspace(part.start, part.stop - width, windows_per_block)
    ]
    return [text.tokens[start : start + width] for start in starts]


def _mean_over_pairs[Worker](
    workers: Sequence[Worker], distance: Callable[[Worker, Worker], float]
) -> float:
    """Returns the mean distance over all pairs of workers, or 0 for a single worker."""
    distances = [distance(a, b) for a, b in itertools.combinations(workers, 2)]
    return sum(distances) / len(distances) if distances else 0.0


def _next_token_loss(model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
    """Returns the mean cross-entropy of a batch, int64 [B, S + 1], in nats per token.

    In training mode, a mixture of experts adds its balancing loss.
    """
    return batch_loss(model, Batch(batch[:, :-1], batch[:, 1:].flatten()))
