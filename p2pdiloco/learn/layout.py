"""Divides a step's rows into passes, and merges them into prefix trees where that costs less.

A forward and backward pass takes some rows of the batch, each with one or more examples, and pads
them to one width. Its size is limited by a `TokenBudget`, the most tokens that fit the memory.
Unlike a plain row, a prefix tree computes the tokens that its examples share only once
(`prefix_tree.py`).

A tree saves the products of shared tokens and of padding. However, where attention computes every
pair of tokens in a row, a wide tree costs more than it saves. The examples then form several
narrower trees.

A checkpointed pass has a budget of its own, which is many times larger. If the learner offloads
activations to RAM, a checkpointed pass within the *resident* budget keeps them on the device.

`Layout.passes` first cuts the rows into plain passes. It then tries trees of ever smaller widths,
and keeps the plan that the cost model in `TreeRules` finds cheapest.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise
from statistics import median_low

from transformers import PreTrainedModel

from p2pdiloco.data.records import Example, common_length
from p2pdiloco.learn import branch_attention
from p2pdiloco.learn.packing import Row
from p2pdiloco.learn.prefix_tree import Tree, by_prefix, nodes_max
from p2pdiloco.models.memory.fit import TokenBudget

PADDING_TOKENS_MAX = 512
"""The most padding of one row. A row that would need more begins a new pass, which costs less."""

CPU_PASS_TOKENS = 32
"""The fixed cost of a pass on a CPU. Reading the weights takes as long as multiplying this many
tokens by them."""

KEYS_PER_HIDDEN = 2
"""The number of keys, as a multiple of the model's width, at which attention costs a token as much
as its matrix products do."""

MASKED_PER_VALUE = 8
"""The number of pairs in a mask that cost as much as one value of a hidden state in one layer.

This applies where attention skips masked pairs. Their only cost is then the mask itself, which all
layers share.
"""

CHECKPOINTED_COST = 1.5
"""The cost of a checkpointed pass over that of a plain one. Under an adapter, the backward pass
costs as much as the forward pass, which checkpointing repeats."""

OFFLOADED_COST = 1.05
"""The cost of an offloaded pass over that of a checkpointed one. At 8 B, a token's 0.6 MB cross a
bus of 12 GB/s in 0.05 ms, and data sheets give a card 1 to 2 ms for its products."""

GAIN_MIN = 0.03
"""The least share of a step's cost that trees must save to be worth their masks."""

_WIDTH_STEP = 1.1
"""The ratio between two widths of trees that are tried."""


@dataclass(frozen=True, slots=True)
class Pass:
    """The rows of one forward and backward pass, and the width to which they are padded."""

    rows: Sequence[Row]
    width: int
    is_beyond_budget: bool = False
    """Whether the pass exceeds the token budget, and so is checkpointed if the fit allows that."""
    mean_depth: float | None = None
    """If the rows are trees, about how many ancestors a node has; None for plain rows."""
    is_offloaded: bool = False
    """Whether the pass is checkpointed, and exceeds a resident budget."""

    def fits(self, budget: TokenBudget) -> bool:
        is_plain = self.mean_depth is None
        num_fitting = budget.num_rows if is_plain else budget.num_trees
        return len(self.rows) <= num_fitting(self.width)


@dataclass(frozen=True, slots=True)
class TreeRules:
    """The limits on prefix trees for a model on its device, and the cost model for its passes."""

    nodes_max: int
    num_sequences: int
    """The sequences that are joined in each example."""
    pass_tokens: int
    """The fixed cost of a pass. The unit of all costs is the matrix products of one token."""
    pair_cost: float
    """The cost of each pair of tokens in a row."""
    attends_by_branch: bool = False
    """Whether trees may take `branch_attention.py` instead of a mask."""

    def cost(self, passes: Sequence[Pass]) -> float:
        total = 0.0
        for each in passes:
            num_tokens = len(each.rows) * each.width
            once = self.pass_tokens + num_tokens + self.pair_cost * self._num_pairs(each)
            if each.is_offloaded:
                once *= OFFLOADED_COST
            total += CHECKPOINTED_COST * once if each.is_beyond_budget else once
        return total

    def _num_pairs(self, planned: Pass) -> float:
        """Returns the cost of a pass's attention, in pairs of tokens."""
        num_rows = len(planned.rows)
        num_tokens = num_rows * planned.width
        num_examples = sum(map(len, planned.rows))
        all_pairs = num_tokens * planned.width
        if planned.mean_depth is None:
            # With one example in each row there is no mask, and fused attention skips the future.
            return all_pairs / 2 if num_examples == num_rows else all_pairs
        num_calls = num_examples * self.num_sequences
        is_cheaper = branch_attention.is_cheaper(num_calls, num_rows, planned.width)
        if self.attends_by_branch and is_cheaper:
            return num_tokens * planned.mean_depth + num_calls * branch_attention.CALL_PAIRS
        return all_pairs


def tree_rules(
    model: PreTrainedModel, num_sequences: int, skips_masked_pairs: bool, attends_by_branch: bool
) -> TreeRules:
    """Returns the rules for a model on its present device."""
    hidden_size = model.get_input_embeddings().weight.shape[1]
    num_layers = getattr(model.config.get_text_config(), "num_hidden_layers", 1)
    pairs_per_hidden = MASKED_PER_VALUE * num_layers if skips_masked_pairs else KEYS_PER_HIDDEN
    return TreeRules(
        nodes_max(model),
        num_sequences,
        pass_tokens=CPU_PASS_TOKENS if model.device.type == "cpu" else PADDING_TOKENS_MAX,
        pair_cost=1 / (pairs_per_hidden * hidden_size),
        attends_by_branch=attends_by_branch,
    )


@dataclass(frozen=True, slots=True)
class Layout:
    """Plans the passes of one learner."""

    width_multiple: int = 1
    trees: TreeRules | None = None
    """The rules for prefix trees, or None if only plain passes may be planned."""

    def width(self, row: Row) -> int:
        """Returns the padded length of a plain row, in tokens."""
        return self._padded(max(1, sum(len(example.tokens) - 1 for example in row)))

    def passes(
        self,
        rows: Sequence[Row],
        budget: TokenBudget | None,
        checkpointed_budget: TokenBudget | None = None,
        resident_budget: TokenBudget | None = None,
    ) -> list[Pass]:
        """Plans the passes for rows that are sorted widest first.

        Without any budget, there is one pass. Otherwise the rows that exceed `budget` are
        checkpointed. The others join them if that is cheaper, as with a long common prefix.
        """
        if budget is None and checkpointed_budget is None:
            return self._within_own_size(Pass(rows, max(map(self.width, rows))))
        long_rows, short_passes = self._fill_budget(rows, budget)
        apart = self._checkpointed(long_rows, checkpointed_budget, resident_budget) + short_passes
        if not (self.trees and checkpointed_budget and short_passes):
            return apart
        together = self._checkpointed(rows, checkpointed_budget, resident_budget)
        return min(apart, together, key=self.trees.cost)

    def _checkpointed(
        self, rows: Sequence[Row], budget: TokenBudget | None, resident: TokenBudget | None
    ) -> list[Pass]:
        """Plans checkpointed passes, of which those that exceed `resident` are offloaded.

        The rows that fit `resident` get passes of that size, unless larger ones are cheaper.
        """
        together = self._fill_checkpointed(rows, budget, resident)
        if not (self.trees and resident):
            return together
        num_long = sum(not resident.num_rows(self.width(row)) for row in rows)
        apart = self._fill_checkpointed(rows[:num_long], budget, resident)
        apart += self._fill_checkpointed(rows[num_long:], resident, resident)
        return min(apart, together, key=self.trees.cost)

    def _fill_checkpointed(
        self, rows: Sequence[Row], budget: TokenBudget | None, resident: TokenBudget | None
    ) -> list[Pass]:
        """Fills checkpointed passes. A row that exceeds even their budget gets one of its own."""
        long_rows, shared = self._fill_budget(rows, budget)
        alone: list[Pass] = []
        for row in long_rows:
            alone += self._within_own_size(Pass([row], self.width(row)))
        passes = [replace(each, is_beyond_budget=True) for each in alone + shared]
        if resident is None:
            return passes
        return [replace(each, is_offloaded=not each.fits(resident)) for each in passes]

    def _fill_budget(
        self, rows: Sequence[Row], budget: TokenBudget | None
    ) -> tuple[Sequence[Row], list[Pass]]:
        """Returns the rows that exceed the budget, and the cheapest passes for the others."""
        if budget is None:
            return rows, []
        num_long = sum(not budget.num_rows(self.width(row)) for row in rows)
        plain = list(self._cut(rows[num_long:], budget))
        return rows[:num_long], self._cheapest(plain, budget)

    def _cut(self, rows: Sequence[Row], budget: TokenBudget) -> Iterator[Pass]:
        """Cuts sorted rows into plain passes that keep to the budget and need little padding."""
        while rows:
            width = self.width(rows[0])
            fitting = rows[: budget.num_rows(width)]
            count = sum(width - self.width(row) <= PADDING_TOKENS_MAX for row in fitting)
            yield Pass(rows[:count], width)
            rows = rows[count:]

    def _within_own_size(self, plain: Pass) -> list[Pass]:
        """Replaces a pass with a pass of trees, if that is cheaper and takes no more memory.

        The plain pass's own size serves as the budget. That lacks a measured `pair_share`, so a
        pair of tokens is assumed to take twice as large a share of the memory as of the time, as it
        does in eager attention.
        """
        if self.trees is None:
            return [plain]
        own_size = TokenBudget(
            len(plain.rows) * plain.width,
            plain.width,
            pair_share=2 * self.trees.pair_cost,
            num_sequences=self.trees.num_sequences,
        )
        return self._cheapest([plain], own_size)

    def _cheapest(self, plain: list[Pass], budget: TokenBudget) -> list[Pass]:
        """Returns the cheapest of the plain passes and of several ways to merge them into trees.

        The result has the same examples, and never more passes.
        """
        if self.trees is None or not plain:
            return plain
        rows = [row for each in plain for row in each.rows]
        branches = branches_of(list(chain(*rows)), self.trees.num_sequences)
        cheapest = plain
        cost_to_beat = (1 - GAIN_MIN) * self.trees.cost(plain)
        mean_depth = _mean_depth(branches)
        for width in self._widths(branches, budget):
            passes = list(self._cut_trees(fill(branches, width), budget, mean_depth))
            if len(passes) > len(plain):
                continue
            cost = self.trees.cost(passes)
            if cost < cost_to_beat:
                cheapest = passes
                cost_to_beat = cost
        return cheapest

    def _widths(self, branches: Sequence[Branch], budget: TokenBudget) -> Iterator[int]:
        """Yields limits on the trees' width, from one tree for all down to the widest example."""
        assert self.trees
        num_nodes = sum(each.added for each in branches)
        width = min(self.trees.nodes_max, budget.num_tokens, num_nodes)
        while width >= max(each.alone for each in branches):
            if budget.num_trees(self._padded(width)):
                yield width
            # The 1 makes even a small width shrink, which rounding up would otherwise prevent.
            width = math.ceil(width / _WIDTH_STEP) - 1

    def _cut_trees(
        self, trees: list[tuple[Tree, int]], budget: TokenBudget, mean_depth: float
    ) -> Iterator[Pass]:
        """Cuts trees, which are given with their widths, into passes that keep to the budget."""
        trees = sorted(trees, key=lambda each: -each[1])
        while trees:
            width = self._padded(trees[0][1])
            count = budget.num_trees(width)
            yield Pass([tree for tree, _ in trees[:count]], width, mean_depth=mean_depth)
            trees = trees[count:]

    def _padded(self, width: int) -> int:
        """Rounds a width up to a multiple of `width_multiple`."""
        return width + -width % self.width_multiple


@dataclass(frozen=True, slots=True)
class Branch:
    """An example, with the most nodes that it takes in a tree."""

    example: Example
    alone: int
    """The number of nodes if the example is alone in its tree."""
    added: int
    """The number of nodes that it adds to a tree that already has the previous branch."""


def branches_of(examples: Sequence[Example], num_sequences: int = 1) -> list[Branch]:
    """Returns the examples as branches, with those that share a prefix next to each other.

    Each example joins `num_sequences` sequences, such as the two sides of a preference pair. Its
    later sequences count only with the tokens that follow their common prefix with the first.
    """
    inputs = [
        [sequence.tokens[:-1] for sequence in example.sequences(num_sequences)]
        for example in examples
    ]
    branches: list[Branch] = []
    previous = inputs[0][0][:0]  # an empty sequence
    for index in by_prefix([first for first, *_ in inputs]):
        first, *others = inputs[index]
        alone = len(first) + sum(len(other) - common_length(first, other) for other in others)
        added = alone - common_length(previous, first)
        branches.append(Branch(examples[index], alone, added))
        previous = first
    return branches


def _mean_depth(branches: Sequence[Branch]) -> float:
    """Returns the mean number of a node's ancestors, in one tree of all branches."""
    num_pairs = sum(each.added * (each.alone - each.added / 2) for each in branches)
    return num_pairs / max(1, sum(each.added for each in branches))


def fill(branches: Sequence[Branch], width_max: int) -> list[tuple[Tree, int]]:
    """Fills one tree after the other, and returns each with its width.

    A branch that is too wide gets a tree of its own.
    """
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
    """Returns the median length of the prefix that two neighbouring examples have in common."""
    lengths = [common_length(one.tokens[:-1], other.tokens) for one, other in pairwise(examples)]
    return median_low(lengths) if lengths else 0
