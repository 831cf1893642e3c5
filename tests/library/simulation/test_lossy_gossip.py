"""Gossip over links that lose vectors, and the checkers that watch it."""

import pytest
from seeds import seeds

from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.simulation.checkers import PromiseBroken
from p2pdiloco.simulation.mixing import VectorLoss
from p2pdiloco.simulation.recovery import LOSSY_SIZES, simulate_lossy_gossip
from p2pdiloco.simulation.world import Swarm, World
from p2pdiloco.strategies.gossip.pair_exchange import IMBALANCE_MAX, LinkHistory, PairExchanges
from p2pdiloco.strategies.gossip.topology import everybody


@pytest.mark.parametrize("seed", seeds(5, quick=1))
def test_the_promises_hold_under_drawn_losses(seed: int) -> None:
    simulate_lossy_gossip(seed)


def pair_with_a_one_way_link() -> World:
    plan = GossipPlan(mix1=everybody, mix2=None, seed="a", sizes=LOSSY_SIZES)
    world = World(1, Swarm(num_machines=2, num_fragments=1, inner_steps=2, gossip=plan))
    first, second = world.machines
    world.mixings.losses.append(VectorLoss((first,), (second,), 1.0))
    world.start_all()
    world.run(until=60.0)
    return world


def test_a_one_way_link_neither_slows_the_rounds_nor_keeps_moving_the_mean() -> None:
    world = pair_with_a_one_way_link()
    world.checkers.reached_round(25)
    world.checkers.merged_only_what_arrived()
    assert world.mixings.largest_imbalance() == IMBALANCE_MAX


def test_a_missing_limit_on_one_sided_mixes_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LinkHistory, "allows_one_sided", True)
    with pytest.raises(PromiseBroken, match="one-sided"):
        pair_with_a_one_way_link().checkers.mixed_evenly(IMBALANCE_MAX + 2)


def test_a_ledger_that_credits_the_wrong_end_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PairExchanges, "delivered", lambda self: list(self.received().partners))
    with pytest.raises(PromiseBroken, match="nobody has received"):
        pair_with_a_one_way_link().checkers.merged_only_what_arrived()


def test_a_round_fails_only_after_the_node_has_heard_that_its_learner_died_in_a_stall() -> None:
    assert simulate_lossy_gossip(1280572).num_events
