"""The owner's rollback in virtual time."""

import pytest
from seeds import seeds

from benchmarks.harness.rollback_runs import keep_state, rollback_world, simulate_rollback
from p2pdiloco.protocol.signed.lineage import RECORDS_KEPT
from p2pdiloco.protocol.signed.orders import Amendment, amendment_of
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.recovery import run_until
from p2pdiloco.simulation.runtime import GENESIS_DONOR
from p2pdiloco.simulation.world import World


def started() -> World:
    world = rollback_world(2, "fixed")
    for machine in list(world.machines.values())[-4:]:
        world.start(machine)
    world.run(until=10)
    return world


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(5, quick=1))
def test_all_go_back_and_their_ledgers_meet_the_records(seed: int) -> None:
    simulate_rollback(seed)


def test_nothing_that_a_half_restored_learner_makes_is_merged() -> None:
    world = started()
    body = keep_state(world)
    world.run(until=world.now + 20)
    version = max(record.version for record in world.records.values())
    world.owner.issue(lower := Amendment(1e-5, from_version=version + 99))
    first = world.machines[GENESIS_DONOR]
    withheld, first.disk.kept = first.disk.kept, []
    for machine in world.up:  # nobody has the last fragment any more
        machine.disk.fragments[-1].snapshots[:-1] = []
    world.owner.issue(body)
    world.run(until=world.now + 3)
    held, merges = [list(m.learner.held) for m in world.learners], len(world.records)
    world.run(until=world.now + 40)
    assert (held, merges) == ([m.learner.held for m in world.learners], len(world.records))
    first.disk.kept = withheld
    world.run(until=world.now + 30)
    new = [record for record in world.records.values() if record.epoch]
    assert new and all(amendment_of(record.amendment) == lower for record in new)


@pytest.mark.exhaustive
def test_a_run_goes_back_further_than_any_member_has_records() -> None:
    def is_far() -> None:
        if min(r.version for r in world.node(GENESIS_DONOR).state.registers) < 1.2 * RECORDS_KEPT:
            raise world.checkers.broken("swarm", "it is slow")

    def on_lineage(machine: Machine) -> int:
        chains = (register.chain for register in world.node(machine.name).state.registers)
        heads = (chain.head for chain in chains if chain)
        records = (record for head in heads for record in world.checkers.chain_of(head))
        return sum(record.counted_tokens_of(machine.name) for record in records)

    world = started()
    world.run(until=100)
    body = keep_state(world)
    run_until(world, 5000, is_far)
    world.owner.issue(body)
    world.run(until=world.now + 100)
    world.settle()
    run_until(world, world.now + 60, world.checkers.one_head)
    for machine in world.learners:
        totals = world.checkers.totals(machine)
        assert totals.adds_up and totals.merged == pytest.approx(on_lineage(machine), rel=0.1)
