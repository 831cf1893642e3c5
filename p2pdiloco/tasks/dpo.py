"""The task `dpo`: prefer the chosen answer of a pair to the rejected one (docs/how-to/dpo.md).

Direct preference optimization, arXiv 2305.18290, eq. 7. `data/tokenizing/pairs.py` makes the
examples.

The *reference* is the model before training. The *balancing loss* is the auxiliary loss of a
mixture of experts, and 0 for other models. A `Tree` is a row whose sequences share their prefix.

Shapes: P pairs.
"""

import math
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from itertools import chain

import torch
from torch import Tensor
from torch.nn.functional import logsigmoid
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.cpu_attention import CpuAttention
from p2pdiloco.learn.cross_entropy import head_of
from p2pdiloco.learn.evaluate import evaluating
from p2pdiloco.learn.loss import Objective, mean_losses
from p2pdiloco.learn.packing import Row
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss
from p2pdiloco.learn.prefix_tree import Tree, nodes_max
from p2pdiloco.learn.shortcuts import objection_to_trees
from p2pdiloco.models.sharing import Reference
from p2pdiloco.planning.evaluation import HeldOutSize
from p2pdiloco.tasks.base import Score
from p2pdiloco.tasks.chat import ChatTask

SAMPLE_PAIRS = 32
"""The number of pairs in the standard sample. They cost about as much as five batches."""


class Preference(Objective):
    """The objective of DPO: the mean of -log sigmoid(margin) over the pairs."""

    num_sequences = 2

    def __init__(self, model: PreTrainedModel, reference: Reference, beta: float) -> None:
        super().__init__(model, takes_trees=True)
        self._reference = reference
        self._beta = beta
        # The reference is computed without dropout, so dropout would add noise to the margins.
        for name, module in model.named_modules():
            if isinstance(module, torch.nn.Dropout) and "lora_dropout" not in name:
                module.p = 0.0

    def loss(self, rows: Sequence[Row]) -> Tensor:
        margins_p, balancing = self.margins(rows)
        return balancing - logsigmoid(margins_p).mean()

    def weight(self, example: Example) -> int:
        return 1

    def margins(self, rows: Sequence[Row]) -> tuple[Tensor, Tensor | float]:
        """Returns each pair's margin, and the balancing loss.

        The margin is the implicit reward of the chosen answer minus that of the rejected one.
        """
        head_of(self.model)  # FSDP2 must find the trained modules in its first pass
        with evaluating(self.model), self._reference.in_place():
            reference_p, _ = self.log_odds(rows)
        policy_p, balancing = self.log_odds(rows)
        return self._beta * (policy_p - reference_p), balancing

    def log_odds(self, rows: Sequence[Row]) -> tuple[Tensor, Tensor | float]:
        """Returns log p(chosen) - log p(rejected), and the balancing loss."""
        pairs = [[pair.sequences(2) for pair in row] for row in rows]
        if isinstance(rows[0], Tree):  # both answers follow one copy of the prompt
            nats, balancing = self._nats([Tree(chain(*row)) for row in pairs])
            chosen_p, rejected_p = nats.view(-1, 2).unbind(1)
        else:
            sides = [[pair[side] for pair in row] for side in (0, 1) for row in pairs]
            nats, balancing = self._nats(sides)
            chosen_p, rejected_p = nats.chunk(2)
        return rejected_p - chosen_p, balancing

    def _nats(self, rows: Sequence[Row]) -> tuple[Tensor, Tensor | float]:
        """Returns -log p of each sequence's targets, and the balancing loss."""
        counts = [each.num_targets for each in chain(*rows)]
        means, balancing = mean_losses(self.model, self.collate(rows), counts)
        nats = [mean * count for mean, count in zip(means, counts, strict=True)]
        return torch.stack(nats), balancing


class DpoTask(ChatTask):
    """The task `dpo`. Its loss is in nats per pair, and begins at log 2."""

    def objective(self, model: PreTrainedModel) -> Preference:
        return Preference(model, Reference(model, self.spec, self.files), self.spec.inner.dpo_beta)

    def score(self, model: PreTrainedModel, *, thorough: bool = False) -> Score:
        """Evaluates held-out pairs. The accuracy is the share of positive margins; a tie counts
        half."""
        count = self.num_to_score()
        pairs = self.held_out if thorough else self.held_out[:count]
        margins = self.evaluation_cache.complete(pairs, partial(self._margins, model), float)
        margins_p = torch.tensor(margins)
        accuracy = (1 + margins_p.sign().mean().item()) / 2
        losses = [ExampleLoss(-each) for each in logsigmoid(margins_p).tolist()]
        return Score(mean_loss(losses), math.nan, accuracy, len(pairs), losses)

    def _margins(self, model: PreTrainedModel, pairs: list[Example]) -> list[float]:
        objective = self.objective(model)
        takes_trees = objection_to_trees(model) is None
        tree_tokens = nodes_max(model) if takes_trees else 0
        rows = (Tree([pair]) if len(pair.tokens) <= tree_tokens else [pair] for pair in pairs)
        with evaluating(model), CpuAttention().applied() if takes_trees else nullcontext():
            return torch.cat([objective.margins([row])[0] for row in rows]).tolist()

    def held_out_size(self) -> HeldOutSize:
        return HeldOutSize(min(len(self.held_out), SAMPLE_PAIRS), len(self.held_out))

    def stored_examples(self) -> Sequence[Example]:
        return [pair.sequences(2)[0] for pair in super().stored_examples()]
