"""Members that keep the protocol's form and abuse its content, in a robust run."""

from dataclasses import replace

import pytest

from benchmarks.harness.misconduct import (
    INFLATION,
    forging_counters,
    lineages,
    simulate_framing,
    simulate_misconduct,
)
from p2pdiloco.planning.gain import MERGES_MIN
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH, Record
from p2pdiloco.protocol.trust.merge_limits import STEPS_GROWTH
from p2pdiloco.protocol.wire import Heartbeat, Message, Sighting
from p2pdiloco.simulation.checkers import PromiseBroken
from p2pdiloco.simulation.faults import Crash, Partition
from p2pdiloco.simulation.machine import Conduct, Machine
from p2pdiloco.simulation.order_runs import new_world
from p2pdiloco.simulation.recovery import ADAPTIVE_RESUME_S, finish
from p2pdiloco.simulation.schedule import inflict
from p2pdiloco.simulation.world import World


def inventing_members(message: Message) -> Message:
    """Vouches for fast members that do not exist."""
    if not isinstance(message, Heartbeat):
        return message
    names = (PeerId(f"invented-{index}") for index in range(20))
    invented = [Sighting(name, 1, message.sequence, True, 16.0) for name in names]
    return replace(message, sightings=(*message.sightings, *invented))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        ("false merges", 4),
        ("forged counters", 0),
        ("inflated tokens", 0),
        ("inflated steps", 0),
        ("harmful", 0),
        pytest.param("false merges", 3, marks=pytest.mark.exhaustive),
    ],
)
def test_everybody_names_the_faulty_and_the_run_goes_on(kind: str, seed: int) -> None:
    world = simulate_misconduct(seed, kind).world
    if kind in ("false merges", "forged counters"):
        flagged = [each for m in world.up for each in world.node(m.name).state.faulty.values()]
        assert flagged and all(accusation.proof for accusation in flagged)


@pytest.mark.parametrize("seed", [0, 1], ids=["one of four", "two of eight"])
def test_a_quarter_of_the_members_cannot_frame_another(seed: int) -> None:
    simulate_framing(seed)


def test_two_members_among_themselves_cannot_claim_the_end_at_once() -> None:
    world = new_world(1, "adaptive", 2, end_tokens=10**8)
    for machine in world.machines.values():
        machine.conduct = Conduct(steps_factor=INFLATION, tokens_factor=INFLATION)
    world.start_all()
    world.run(until=20.0)
    assert world.records and not any(world.node(m.name).state.is_ending for m in world.up)
    for record in world.records.values():
        parent = world.records.get(record.parent)
        grown = STEPS_GROWTH * parent.tokens if parent else 0
        assert record.tokens <= max(10**8 / MERGES_MIN, grown)


def _with_inventor(is_robust: bool) -> World:
    world = World(1, replace(new_world(1, "fixed", 3).swarm, is_robust=is_robust))
    next(iter(world.machines.values())).conduct = Conduct(rewrite=inventing_members)
    world.start_all()
    world.run(until=30.0)
    return world


def test_members_that_hearsay_made_up_are_never_drawn() -> None:
    world = _with_inventor(is_robust=True)
    assert world.records and all(record.attempt == 0 for record in world.records.values())
    with pytest.raises(PromiseBroken, match="members, at most"):
        _with_inventor(is_robust=False)


def made_alone(world: World, maker: Machine, held_by: Machine) -> list[Record]:
    held = lineages(world, held_by)
    return [r for r in held if [part.peer for part in r.contributors] == [maker.name]]


def test_a_newcomer_does_not_bring_in_the_branch_of_a_named_member() -> None:
    world = new_world(1, "adaptive", 5, has_observer=False)
    faulty, newcomer, honest, *_ = world.machines.values()
    faulty.conduct, faulty.is_faulty = Conduct(tokens_factor=10), True
    world.start_all()
    inflict(world, [(2.0, Crash(newcomer.name, 130.0, wiped=True))])
    world.run(until=60.0)
    assert faulty.name in world.node(honest.name).state.faulty
    inflict(world, [(60.0, Partition((faulty.name, newcomer.name), 90.0))])
    faulty.conduct = Conduct(steps_factor=20, tokens_factor=20)
    world.run(until=150.0)
    assert len(made_alone(world, faulty, held_by=newcomer)) >= REVERT_DEPTH
    world.crash(faulty)
    world.run(until=180.0)
    world.checkers.one_lineage()
    assert sum(record.num_members == 1 for record in lineages(world, newcomer)) < 3


def test_work_that_a_member_could_not_undo_gives_way_to_the_state_of_one_that_lags() -> None:
    swarm = replace(new_world(1, "fixed", 3, has_observer=False).swarm, num_fragments=1)
    world = World(1, swarm)
    faulty, holder, lagging = world.machines.values()
    world.start_all()
    world.run(until=20.0)
    world.leave(holder)
    world.leave(lagging)
    world.run(until=170.0)
    world.start(holder)
    world.run(until=185.0)
    faulty.conduct, faulty.is_faulty = forging_counters(faulty), True
    while faulty.name not in world.node(holder.name).state.proofs:
        assert world.now < 240.0
        world.run(until=world.now + 1)
    world.crash(faulty)
    world.run(until=world.now + 45)
    assert len(made_alone(world, faulty, held_by=holder)) >= REVERT_DEPTH

    world.start(lagging)
    finish(world, ADAPTIVE_RESUME_S)
    assert not any(made_alone(world, faulty, held_by=machine) for machine in (holder, lagging))
