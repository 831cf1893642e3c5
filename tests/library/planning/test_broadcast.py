"""The tree down which a merge is streamed."""

from hypothesis import given
from hypothesis import strategies as st

from p2pdiloco.planning.broadcast import TREE_NODES_MAX, fastest_tree, highest_rate

MBIT = 125_000


def num_children(mbit: list[float], num_bytes: int) -> list[int]:
    return [len(children) for children in fastest_tree([each * MBIT for each in mbit], num_bytes)]


def test_a_large_merge_among_equals_follows_a_chain() -> None:
    assert num_children([20] * 5, 10**7) == [1, 1, 1, 1, 0]


def test_a_small_merge_goes_straight_to_everybody() -> None:
    assert num_children([20] * 5, 10**3) == [4, 0, 0, 0, 0]


def test_a_fast_uplink_serves_the_slow_ones_at_the_rate_of_the_root() -> None:
    assert num_children([20, 80, 5, 5, 1], 10**7) == [1, 3, 0, 0, 0]
    assert highest_rate([20, 80, 5, 5, 1]) == 20


@given(
    st.floats(8e3, 1e10),
    st.lists(st.floats(0, 1e10), max_size=TREE_NODES_MAX),
    st.integers(0, 2**40),
)
def test_every_node_gets_one_copy_from_an_earlier_one_that_can_serve(root, others, size) -> None:
    uplinks = [root, *others]
    tree = fastest_tree(uplinks, size)
    assert [child for children in tree for child in children] == list(range(1, len(uplinks)))
    assert all(uplinks[node] and node < each[0] for node, each in enumerate(tree) if each)
