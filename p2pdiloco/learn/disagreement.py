"""Measures the drift between workers, in predictions and in parameters.

Factored Gossip DiLoCo (arXiv 2606.22768) watches the Jensen-Shannon distance between the workers'
output distributions on a fixed probe batch, which foretells loss spikes where the distance of
parameters does not (`predictions.prediction_distance`). For several workers it is the mean over all
pairs. Pairs are our choice, and may differ from the paper's averaging: a pair is what two
nodes that have just exchanged parameters can measure.

Shapes: B sequences, S tokens, N = B S positions, V vocabulary.
"""

import itertools
from collections.abc import Callable, Sequence

import numpy as np
import torch

from p2pdiloco.learn.evaluate import evaluating
from p2pdiloco.learn.predictions import prediction_distance
from p2pdiloco.learn.text import Text
from p2pdiloco.optim.merge import Vector, norm


def probe_batch(text: Text, sequence_length: int, num_sequences: int) -> torch.Tensor:
    """Returns the starts of evenly spaced held-out blocks, as int64 [num_sequences, S].

    The batch is the same on every node. S is `sequence_length`, unless a block is shorter.
    """
    width = min(sequence_length, *(len(part) for part in text.held_out))
    blocks = np.linspace(0, len(text.held_out) - 1, num_sequences).astype(int)
    starts = [text.held_out[block].start for block in blocks]
    rows = [text.tokens[start : start + width] for start in starts]
    return torch.from_numpy(np.stack(rows).astype(np.int64))


def output_distributions(model: torch.nn.Module, probe: torch.Tensor) -> Vector:
    """Returns the distribution of the next token at each position of the probe, as f32 [N, V]."""
    with evaluating(model) as device:
        logits_bsv = model(input_ids=probe.to(device), use_cache=False).logits
    probabilities: Vector = torch.softmax(logits_bsv.float().flatten(0, 1), dim=-1).cpu().numpy()
    return probabilities


def output_disagreement(distributions: Sequence[Vector]) -> float:
    """Returns the mean Jensen-Shannon distance over all pairs of distributions, each f32 [N, V]."""
    return _mean_over_pairs(distributions, prediction_distance)


def parameter_disagreement(vectors: Sequence[Vector]) -> float:
    """Returns the mean Euclidean distance over all pairs of the workers' flat parameters."""
    return _mean_over_pairs(vectors, lambda a, b: norm(a - b))


def _mean_over_pairs[Worker](
    workers: Sequence[Worker], distance: Callable[[Worker, Worker], float]
) -> float:
    """Returns the mean distance over all pairs of workers, or 0 for a single worker."""
    distances = [distance(a, b) for a, b in itertools.combinations(workers, 2)]
    return sum(distances) / len(distances) if distances else 0.0
