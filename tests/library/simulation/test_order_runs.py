"""Protocol 4 in virtual time: robust runs under faults, the owner's orders, and the end."""

from functools import partial

import pytest
from cases import exhaustive, exhaustive_but
from seeds import seeds

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.ledger import OVERLAP, Ledger
from p2pdiloco.protocol.signed.orders import Amendment, Finish
from p2pdiloco.protocol.state import Condition
from p2pdiloco.simulation.faults import Crash, Partition
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.order_runs import (
    STRATEGIES,
    has_ended,
    new_world,
    simulate_amendment,
    simulate_ending,
    simulate_revocation,
    simulate_robust_run,
)
from p2pdiloco.simulation.recovery import run_until
from p2pdiloco.simulation.runtime import GENESIS_DONOR
from p2pdiloco.simulation.schedule import inflict
from p2pdiloco.simulation.world import World

FIRST = PeerId("machine-000")
with_and_without_lineage = pytest.mark.parametrize("strategy", ["adaptive", "gossip"])


def started(strategy: str, num: int = 3, end: int | None = None, observed: bool = True) -> World:
    world = new_world(1, strategy, num, end_tokens=end, has_observer=observed)
    world.start_all()
    return world


def end(world: World, within_s: float = 120.0) -> None:
    run_until(world, world.now + within_s, partial(has_ended, world))


def saved_ledger(machine: Machine) -> Ledger:
    assert machine.disk.saved
    return Ledger.load(machine.disk.saved["ledger"])


# -------------------------------------------------------------------- drawn faults


@pytest.mark.parametrize("seed", seeds(4, quick=0))
def test_a_robust_run_keeps_every_promise_and_names_no_honest_member(seed: int) -> None:
    simulate_robust_run(seed)


@pytest.mark.parametrize("seed", [exhaustive(0), 3], ids=["by name", "by invite"])
def test_a_revoked_member_is_out_everywhere_and_stays_out(seed: int) -> None:
    assert simulate_revocation(seed, "defaults").took_s < 60


@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_an_amendment_comes_into_force_for_all_on_identical_replicas(seed: int) -> None:
    simulate_amendment(seed, "defaults")


@pytest.mark.slow
@pytest.mark.parametrize("strategy", exhaustive_but(STRATEGIES, "defaults", "gossip", "rl"))
@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_a_run_ends_with_one_model_during_outages(seed: int, strategy: str) -> None:
    simulate_ending(seed, strategy)


# -------------------------------------------------------------------- the end


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [each for each in STRATEGIES if each != "gossip"])
def test_the_last_work_is_merged(strategy: str) -> None:
    world = started(strategy, num=4)
    world.run(until=12.0)
    world.owner.issue(Finish())
    world.run(until=12.9)
    before = [world.checkers.totals(machine) for machine in world.learners]
    end(world, within_s=20.0)
    after = [saved_ledger(m).totals() for m in world.machines.values() if not m.is_observer]
    # A fragment that was just merged needs one more step, which comes too late for the others.
    num_late = world.swarm.num_fragments - 1 if strategy == "defaults" else 0
    for totals, machine in zip(after, world.machines.values(), strict=False):
        assert totals.pending <= num_late * machine.learner.tokens_per_step
    for earlier, later in zip(before, after, strict=True):
        assert later.merged > earlier.merged or earlier.merged == later.processed
        assert later.rejected == earlier.rejected
        assert {**later.lost, OVERLAP: 0} == {**earlier.lost, OVERLAP: 0}


@with_and_without_lineage
@pytest.mark.parametrize("observed", [True, False])
def test_a_single_member_ends_soon_after_its_tokens(strategy: str, observed: bool) -> None:
    world = started(strategy, num=1, end=5000, observed=observed)
    end(world)
    learner = world.machines[FIRST].learner
    steps_needed = 5000 / learner.tokens_per_step
    assert steps_needed <= learner.steps_total < 1.2 * steps_needed + 2 * world.swarm.inner_steps


@with_and_without_lineage
def test_a_member_that_trained_on_alone_takes_the_sealed_model(strategy: str) -> None:
    world = started(strategy)
    inflict(world, [(10.0, Partition((FIRST,), 150.0))])
    world.run(until=15.0)
    world.owner.issue(Finish())
    world.run(until=155.0)
    sealed = list(world.machines[GENESIS_DONOR].replica)
    assert len(world.final_models) == 2
    end(world)
    assert world.final_models[FIRST] == sealed


@with_and_without_lineage
def test_a_bootstrap_peer_that_missed_the_end_gives_up_its_older_model(strategy: str) -> None:
    world = started(strategy, end=20_000)
    inflict(world, [(10.0, Crash(name, 120.0)) for name in (FIRST, GENESIS_DONOR)])
    world.run(until=125.0)
    [final, other] = world.final_models.values()
    assert final == other
    world.owner.issue(Finish())
    world.run(until=175.0)
    assert world.node(GENESIS_DONOR).state.end.sealed_by and world.final_models[FIRST] != final
    world.start(world.machines[PeerId("machine-001")])
    world.run(until=200.0)
    assert world.machines[GENESIS_DONOR].replica == final
    assert world.final_models[PeerId("machine-001")] == final


@with_and_without_lineage
def test_a_newcomer_after_the_end_gets_the_final_model(strategy: str) -> None:
    world = started(strategy, end=10_000)
    inflict(world, [(2.0, Crash(FIRST, 70.0, wiped=True))])
    world.run(until=70.0)
    assert len(world.final_models) == 2
    sealed = list(world.machines[GENESIS_DONOR].replica)
    end(world, within_s=30.0)
    assert world.final_models[FIRST] == sealed


@with_and_without_lineage
def test_an_amendment_takes_a_finished_run_up_again(strategy: str) -> None:
    world = started(strategy, end=10_000)
    end(world)
    world.owner.issue(Amendment(end_tokens=40_000))
    assert world.node(GENESIS_DONOR).condition is Condition.FOLLOWING
    world.final_models.clear()
    world.start_all()
    end(world)
    assert world.node(GENESIS_DONOR).strategy.tokens_merged >= 40_000


def test_in_gossip_the_observer_follows_and_a_joiner_starts_from_a_member() -> None:
    world = started("gossip", num=2)
    inflict(world, [(2.0, Crash(FIRST, 230.0, wiped=True))])
    world.run(until=236.0)
    joiner, member, observer = (
        world.node(name).state.registers[0].version for name in world.machines
    )
    assert 30 < observer < joiner - 1 and member - joiner <= 1
