"""Trees hold each sequence once, stay within the memory plan, and are chosen by their cost."""

from collections import Counter
from dataclasses import replace
from itertools import chain

import numpy as np
import pytest
from exact_steps import chats
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pdiloco.data.records import Example
from p2pdiloco.learn.layout import Layout, Pass, TreeRules, usual_prefix
from p2pdiloco.learn.prefix_tree import Tree, merge
from p2pdiloco.models.memory.fit import TokenBudget

CPU = TreeRules(8192, num_sequences=1, pass_tokens=32, pair_cost=0.0)
CARD = TreeRules(8192, num_sequences=1, pass_tokens=512, pair_cost=1 / 1152)
BY_BRANCH = replace(CARD, pair_cost=1 / 5120, attends_by_branch=True)
ROOMY = TokenBudget(1 << 16, 4096)
SEQUENCES = st.lists(st.lists(st.sampled_from([0, 1, 256]), min_size=2, max_size=12), min_size=1)


def laid_out(examples: list[Example], rules: TreeRules, *budgets: TokenBudget | None) -> list[Pass]:
    rows = [[each] for each in sorted(examples, key=lambda each: -len(each.tokens))]
    return Layout(trees=rules).passes(rows, *budgets)


@settings(max_examples=60, derandomize=True, deadline=None)
@given(SEQUENCES)
def test_a_tree_has_a_node_for_each_prefix_which_sees_just_that(sequences: list[list[int]]) -> None:
    nodes = merge([np.array(each) for each in sequences])
    prefixes = Counter(tuple(each[: n + 1]) for each in sequences for n in range(len(each)))
    assert len(nodes.tokens) == len(prefixes)
    for sequence, path in zip(sequences, nodes.paths, strict=True):
        for position, node in enumerate(path):
            seen = [nodes.tokens[n] for n in range(node + 1) if node < nodes.ends[n]]
            assert seen == sequence[: position + 1] and nodes.positions[node] == position
            assert nodes.counts[node] == prefixes[tuple(seen)]


@settings(max_examples=60, derandomize=True, deadline=None)
@given(SEQUENCES, st.integers(4, 60), st.sampled_from([CPU, CARD]))
def test_passes_hold_each_example_once_and_keep_the_budget(
    sequences: list[list[int]], num_tokens: int, rules: TreeRules
) -> None:
    examples = [Example(np.array(each), np.ones(len(each), np.bool_)) for each in sequences]
    passes = laid_out(examples, rules, TokenBudget(num_tokens, 12, pair_share=0.01))
    rows = [(row, each) for each in passes for row in each.rows]
    assert sorted(map(id, chain(*(row for row, _ in rows)))) == sorted(map(id, examples))
    for row, planned in rows:
        assert len(merge([each.tokens[:-1] for each in row]).tokens) <= planned.width
        assert len(planned.rows) * planned.width <= num_tokens or planned.is_beyond_budget


@pytest.mark.parametrize("budget", [ROOMY, None])
@pytest.mark.parametrize("rules", [CPU, CARD])
def test_a_long_prefix_is_computed_once(rules: TreeRules, budget: TokenBudget | None) -> None:
    (planned,) = laid_out(chats(230, [21] * 4), rules, budget)
    assert (len(planned.rows), planned.width) == (1, 230 + 4 * 20)


@settings(max_examples=60, derandomize=True, deadline=None)
@given(SEQUENCES, st.integers(0, 20), st.integers(4, 60), st.sampled_from([CPU, BY_BRANCH]))
def test_only_an_example_by_itself_exceeds_the_checkpointed_budget(
    sequences: list[list[int]], plain_tokens: int, checkpointed_tokens: int, rules: TreeRules
) -> None:
    examples = [Example(np.array(each), np.ones(len(each), np.bool_)) for each in sequences]
    budget = TokenBudget(plain_tokens, 12) if plain_tokens else None
    taken = []
    for each in laid_out(examples, rules, budget, TokenBudget(checkpointed_tokens, 12)):
        own = list(chain(*each.rows))
        taken += own
        if each.is_beyond_budget:
            assert len(each.rows) * each.width <= checkpointed_tokens or len(own) == 1
        else:
            assert len(each.rows) * each.width <= plain_tokens
    assert sorted(map(id, taken)) == sorted(map(id, examples))


@pytest.mark.parametrize(
    ("plain_tokens", "is_checkpointed"), [(223, True), (1200, True), (1800, False)]
)
def test_a_tree_is_checkpointed_if_it_fits_only_so(
    plain_tokens: int, is_checkpointed: bool
) -> None:
    budgets = TokenBudget(plain_tokens, 4096), TokenBudget(4096, 4096)
    (planned,) = laid_out(chats(1000, [101] * 8), BY_BRANCH, *budgets)
    assert (len(planned.rows), planned.width) == (1, 1800)
    assert planned.is_beyond_budget == is_checkpointed


def test_checkpointed_rows_share_a_pass_without_trees_too() -> None:
    rows = [[each] for each in chats(0, [1001] * 6)]
    passes = Layout().passes(rows, TokenBudget(223, 4096), TokenBudget(4096, 4096))
    assert [len(each.rows) for each in passes] == [4, 2]


@pytest.mark.parametrize(
    ("examples", "expected"),
    [
        pytest.param(chats(20, [7001, 901, 801]), [True, False], id="a long chat"),
        pytest.param(chats(20, [1901] * 6), [False, False], id="many chats"),
        pytest.param(chats(4000, [401] * 8), [True], id="a long prefix"),
    ],
)
def test_a_pass_is_offloaded_only_if_it_must_be_or_gains_by_its_size(
    examples: list[Example], expected: list[bool]
) -> None:
    budgets = None, TokenBudget(7500, 7500), TokenBudget(6000, 7500)
    passes = laid_out(examples, BY_BRANCH, *budgets)
    assert [each.is_offloaded for each in passes] == expected
    assert [len(each.rows) * each.width > 6000 for each in passes] == expected


def test_where_masked_pairs_cost_many_examples_make_several_trees() -> None:
    examples = chats(30, [21] * 256)
    (on_card,), (on_cpu,) = (laid_out(examples, rules, ROOMY) for rules in (CARD, CPU))
    assert isinstance(on_card.rows[0], Tree) and 100 < on_card.width < 400
    assert len(on_cpu.rows) == 1


def test_long_rows_with_little_in_common_do_not_pay_for_a_mask() -> None:
    (planned,) = laid_out(chats(30, [1000] * 4), CARD, ROOMY)
    assert not any(isinstance(row, Tree) for row in planned.rows)


def test_a_tree_wider_than_the_planned_rows_pays_for_its_pairs() -> None:
    budget = TokenBudget(1000, 100, pair_share=0.01)
    assert [budget.num_trees(width) for width in (50, 100, 300, 400, 401)] == [20, 10, 1, 1, 0]


def test_a_pair_beyond_the_budget_still_has_its_prompt_once() -> None:
    pair = Example.joined(chats(600, [20, 30]))
    rules = TreeRules(8192, num_sequences=2, pass_tokens=32, pair_cost=0.0)
    (planned,) = laid_out([pair], rules, TokenBudget(512, 2048))
    assert isinstance(planned.rows[0], Tree)
    assert (planned.width, planned.is_beyond_budget) == (600 + 19 + 29, True)


def test_the_usual_prefix_ignores_an_odd_example() -> None:
    assert usual_prefix([*chats(40, [9] * 5), *chats(0, [50], seed=1)]) == 40
    assert usual_prefix(chats(40, [9])) == 0
