"""Lays out a step's rows in passes: as they are, or as prefix trees where that costs less.

A tree saves the products of shared tokens and of padding. But where attention computes every pair
of a row, a wide one costs more than it saves, so there the examples make several trees.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from statistics import median_low

from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.packing import Row
from p2pdiloco.learn.prefix_tree import Tree, by_prefix, common_length, nodes_max
from p2pdiloco.models.fit import TokenBudget

PADDING_TOKENS_MAX = 512
"""A row that would need more padding begins a new pass, which costs less."""

CPU_PASS_TOKENS = 32
"""A CPU reads the weights of a pass in the time in which it multiplies so many tokens by them."""

KEYS_PER_HIDDEN = 2
"""Attention to twice as many keys as the model is wide costs a token as much as its products."""

MASKED_PER_VALUE = 8
"""Where masked pairs are skipped, only the mask is left, which all layers share. So many of its
pairs cost as much as one value of a token's hidden state in one layer."""

GAIN_MIN = 0.03
"""Trees that save less of a step than this are not worth their masks."""

_WIDTH_STEP = 1.1
"""The ratio between two widths of trees that are tried."""


@dataclass(frozen=True, slots=True)
class Pass:
    rows: Sequence[Row]
    width: int
    is_beyond_budget: bool = False
    """Whether it needs checkpointing, where the fit has that."""


@dataclass(frozen=True, slots=True)
class TreeRules:
    """What a model on its device allows for trees, and what they cost there."""

    nodes_max: int
    num_sequences: int
    """The sequences that are joined in each example."""
    pass_tokens: int
    """The fixed cost of a pass, in the unit of all costs: the products of one token."""
    pair_cost: float
    """The cost of each pair of tokens in a row."""

    def cost(self, passes: Sequence[Pass], *, is_causal: bool = False) -> float:
        """Without a mask, fused attention skips the half of the pairs that lie in the future."""
        pair_cost = self.pair_cost / 2 if is_causal else self.pair_cost
        rows = (len(each.rows) * each.width * (1 + pair_cost * each.width) for each in passes)
        return len(passes) * self.pass_tokens + sum(rows)


def tree_rules(model: PreTrainedModel, num_sequences: int, skips_masked_pairs: bool) -> TreeRules:
    """Returns the rules for a model on its present device."""
    hidden_size = model.get_input_embeddings().weight.shape[1]
    num_layers = getattr(model.config.get_text_config(), "num_hidden_layers", 1)
    pairs_per_hidden = MASKED_PER_VALUE * num_layers if skips_masked_pairs else KEYS_PER_HIDDEN
    return TreeRules(
        nodes_max(model),
        num_sequences,
        pass_tokens=CPU_PASS_TOKENS if model.device.type == "cpu" else PADDING_TOKENS_MAX,
        pair_cost=1 / (pairs_per_hidden * hidden_size),
    )


@dataclass(frozen=True, slots=True)
class Layout:
    """Plans the passes of one learner."""

    width_multiple: int = 1
    trees: TreeRules | None = None

    def width(self, row: Row) -> int:
        """Returns the tokens of a plain row."""
        return self._padded(max(1, sum(len(example.tokens) - 1 for example in row)))

    def passes(self, rows: Sequence[Row], budget: TokenBudget | None) -> list[Pass]:
        """Plans rows that come widest first. Without a budget they make one pass."""
        if budget is None:
            return self._within_own_size(Pass(rows, max(map(self.width, rows))))
        num_long = sum(not budget.num_rows(self.width(row)) for row in rows)
        long = (Pass([row], self.width(row), is_beyond_budget=True) for row in rows[:num_long])
        short = list(self._cut(rows[num_long:], budget))
        return [*chain(*map(self._within_own_size, long)), *self._cheapest(short, budget)]

    def _cut(self, rows: Sequence[Row], budget: TokenBudget) -> Iterator[Pass]:
        while rows:
            width = self.width(rows[0])
            fitting = rows[: budget.num_rows(width)]
            count = sum(width - self.width(row) <= PADDING_TOKENS_MAX for row in fitting)
            yield Pass(rows[:count], width)
            rows = rows[count:]

    def _within_own_size(self, plain: Pass) -> list[Pass]:
        """Replaces a pass by one of trees that takes no more memory. No plan says what a pair of
        tokens takes here, so we assume twice its share of the time, as in eager attention."""
        if self.trees is None:
            return [plain]
        own_size = TokenBudget(
            len(plain.rows) * plain.width,
            plain.width,
            pair_share=2 * self.trees.pair_cost,
            num_sequences=self.trees.num_sequences,
        )
        (chosen,) = self._cheapest([plain], own_size)
        return [Pass(chosen.rows, chosen.width, plain.is_beyond_budget)]

    def _cheapest(self, plain: list[Pass], budget: TokenBudget) -> list[Pass]:
        """Returns the plain passes, or at most as many of trees with the same examples."""
        if self.trees is None or not plain:
            return plain
        rows = [row for each in plain for row in each.rows]
        branches = branches_of(list(chain(*rows)), self.trees.num_sequences)
        cheapest = plain
        lowest = (1 - GAIN_MIN) * self.trees.cost(plain, is_causal=len(rows) == len(branches))
        for width in self._widths(branches, budget):
            passes = list(self._cut_trees(fill(branches, width), budget))
            if len(passes) <= len(plain) and (cost := self.trees.cost(passes)) < lowest:
                cheapest, lowest = passes, cost
        return cheapest

    def _widths(self, branches: Sequence["Branch"], budget: TokenBudget) -> Iterator[int]:
        """Yields limits on the trees' width, from one tree for all down to the widest example."""
        assert self.trees
        width = min(self.trees.nodes_max, budget.num_tokens, sum(each.added for each in branches))
        while width >= max(each.alone for each in branches):
            if budget.num_trees(self._padded(width)):
                yield width
            width = math.ceil(width / _WIDTH_STEP) - 1

    def _cut_trees(self, trees: list[tuple[Tree, int]], budget: TokenBudget) -> Iterator[Pass]:
        trees = sorted(trees, key=lambda each: -each[1])
        while trees:
            width = self._padded(trees[0][1])
            count = budget.num_trees(width)
            yield Pass([tree for tree, _ in trees[:count]], width)
            trees = trees[count:]

    def _padded(self, width: int) -> int:
        return width + -width % self.width_multiple


@dataclass(frozen=True, slots=True)
class Branch:
    """An example, and the most nodes that it takes in a tree."""

    example: Example
    alone: int
    added: int
    """If the tree has the branch before it."""


def branches_of(examples: Sequence[Example], num_sequences: int = 1) -> list[Branch]:
    """Returns the examples in an order in which those with a common prefix are neighbours."""
    inputs = [[each.tokens[:-1] for each in e.sequences(num_sequences)] for e in examples]
    branches: list[Branch] = []
    before = inputs[0][0][:0]
    for index in by_prefix([first for first, *_ in inputs]):
        first, *others = inputs[index]
        alone = len(first) + sum(len(other) - common_length(first, other) for other in others)
        branches.append(Branch(examples[index], alone, alone - common_length(before, first)))
        before = first
    return branches


def fill(branches: Sequence[Branch], width_max: int) -> list[tuple[Tree, int]]:
    """Fills one tree after the other, and returns each with its width. A branch that is too wide
    gets a tree of its own."""
    trees: list[Tree] = []
    widths: list[int] = []
    for branch in branches:
        if trees and widths[-1] + branch.added <= width_max:
            trees[-1].append(branch.example)
            widths[-1] += branch.added
        else:
            trees.append(Tree([branch.example]))
            widths.append(branch.alone)
    return list(zip(trees, widths, strict=True))


def usual_prefix(examples: Sequence[Example]) -> int:
    """Returns the tokens that two of the examples usually have in common at their beginning."""
    lengths = [common_length(one.tokens[:-1], other.tokens) for one, other in pairwise(examples)]
    return median_low(lengths) if lengths else 0
