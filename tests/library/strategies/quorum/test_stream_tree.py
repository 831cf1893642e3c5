"""The bootstrap peer gets each merge from the node on its machine."""

from collections.abc import Sequence
from dataclasses import replace

import pytest
from protocol_builders import BOOT, A, B, C, D, make_record, training

from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Descendant
from p2pdiloco.strategies.quorum.stream_tree import local_pair, plan_descendants, plan_spreading

RECORD = make_record(synchronizer=A)
OWNERS = 7


def synchronizer(*beside: PeerId, tag: int = OWNERS, ready: bool = True) -> CoreState:
    """Returns the state of A. The nodes `beside` show the tag of the bootstrap peer's machine."""
    payloads = Payloads(num_values=1000, density=0.1)
    script = training(B, C, D, adaptive=payloads)
    tags = {A: 1, B: 2, C: 3, D: 4} | dict.fromkeys(beside, tag)
    state = script.node.state
    state.config = replace(state.config, machine=tags[A])
    script.now = 0.5
    for peer in (B, C, D):
        script.beat(peer, uplink_mb_s=1.0, machine=tags[peer], ready=ready)
    script.beat(BOOT, uplink_mb_s=1.0, machine=tag, ready=False, is_owner=True, has_learner=False)
    return state


def parents_in(tree: Sequence[Descendant]) -> dict[PeerId, PeerId]:
    assert sorted(each.peer for each in tree) == sorted([B, C, D, BOOT])
    parents = {each.peer: A for each in tree}
    for place, parent in enumerate(tree, 1):
        parents |= {each.peer: parent.peer for each in tree[place : place + parent.num_descendants]}
    return parents


@pytest.mark.parametrize("num_bytes", [1e2, 1e5, 1e8])
@pytest.mark.parametrize("own", [A, B, D])
def test_it_is_a_leaf_below_that_node_in_a_tree_of_any_shape(own: PeerId, num_bytes: float) -> None:
    parents = parents_in(plan_descendants(synchronizer(own), RECORD, num_bytes))
    assert parents[BOOT] == own
    assert BOOT not in parents.values()


@pytest.mark.parametrize("own", [A, B, C])
def test_a_spreader_leaves_it_to_that_node(own: PeerId) -> None:
    parents = parents_in(plan_spreading(synchronizer(own), RECORD, C))
    assert parents == {C: A, B: C, D: C, BOOT: own}


def test_as_the_spreader_it_serves_that_node() -> None:
    assert parents_in(plan_spreading(synchronizer(B), RECORD, BOOT))[B] == BOOT


def test_a_claim_that_is_contested_empty_or_useless_is_ignored() -> None:
    failed = synchronizer(B)
    failed.failed_spreaders.begin(failed.member_of(B), failed.now)
    for state in (synchronizer(B, C), synchronizer(B, tag=0), synchronizer(B, ready=False), failed):
        assert local_pair(state, RECORD) is None
        assert BOOT in parents_in(plan_descendants(state, RECORD, 1e6))
