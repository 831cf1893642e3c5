"""Simulation runs of the owner's rollback, during outages and after the run's end."""

import random
from dataclasses import dataclass
from functools import partial

from p2pdiloco.protocol import rollback
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Finish, Rollback, Target
from p2pdiloco.simulation import faults
from p2pdiloco.simulation.disk import FragmentLog
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.order_runs import END_S, has_ended, new_world
from p2pdiloco.simulation.recovery import ADAPTIVE_RESUME_S, finish, run_until
from p2pdiloco.simulation.runtime import GENESIS_DONOR, Trace
from p2pdiloco.simulation.schedule import OUTAGES, draw_schedule, inflict
from p2pdiloco.simulation.world import World

CASES = ("while it trains", "twice", "after its end", "after finish")
STRATEGIES = ("defaults", "scaled two-stage", "fixed")
NUM_MEMBERS = 5
KEEP_AT_S, UNDONE_S = 20.0, 40.0
"""The second is long enough for the members' own snapshots of the state to be gone."""
OUTAGES_S = (-10.0, 30.0)
"""They lie between these times, counted from the order."""
AWAY_S, DAYS_S = 60.0, 3 * 86_400.0
"""A member returns after the first time, and its clock has moved by the second."""
END_TOKENS = 80_000
HELD_S = 300.0
"""A member that does not hold the state this long after the last outage never will."""
POLL_S = 0.25


@dataclass(frozen=True, slots=True)
class WentBack:
    """`took_s` has each node's time from hearing of the order to holding the state, its own outages
    included. `num_ledgers` were compared with the merge records."""

    world: World
    took_s: dict[PeerId, float]
    num_ledgers: int


def rollback_world(
    seed: int, strategy: str, end_tokens: int | None = None, trace: Trace | None = None
) -> World:
    swarm = new_world(seed, strategy, NUM_MEMBERS, end_tokens=end_tokens, has_observer=True).swarm
    return World(seed, swarm, trace)


def keep_state(world: World) -> Rollback:
    """Has the bootstrap peer keep its next whole model, and returns the order that names it."""
    first = world.machines[GENESIS_DONOR]
    run_until(world, world.now + ADAPTIVE_RESUME_S, partial(_holds_merged_model, world, first))
    logs = [FragmentLog() for _ in first.replica]
    registers = world.node(first.name).state.registers
    for log, state, register in zip(logs, first.replica, registers, strict=True):
        assert state and register.chain
        log.put_snapshot(state, register.chain.records)
    first.disk.kept.append(logs)
    return Rollback(tuple(Target(r.version, r.digest) for log in logs for r in log.heads))


def simulate_rollback(seed: int, trace: Trace | None = None) -> WentBack:
    """Orders a rollback during outages. One member is killed as it hears of it, one is away, and
    one joins afterwards. The second of two orders names a state that the first has undone."""
    rng, case = random.Random(seed), CASES[seed % len(CASES)]
    end_tokens = END_TOKENS if case == "after its end" else None
    world = rollback_world(seed, STRATEGIES[seed % len(STRATEGIES)], end_tokens, trace)
    killed, away, newcomer, *_ = machines = list(world.machines.values())
    present = [machine for machine in machines if machine is not newcomer]
    for machine in present:
        world.at(rng.random(), partial(world.start, machine))
    world.run(until=KEEP_AT_S)
    body = keep_state(world)
    world.run(until=world.now + UNDONE_S)
    if case == "twice":
        earlier, body = body, keep_state(world)
        world.owner.issue(earlier)
        world.run(until=world.now + rng.uniform(0, 20))
    elif case != "while it trains":
        _end(world, present, by_order=end_tokens is None)
    world.leave(away)
    order_at = world.now - OUTAGES_S[0]
    names = [machine.name for machine in present if machine is not away]
    window = order_at + OUTAGES_S[0], order_at + OUTAGES_S[1]
    schedule = draw_schedule(rng, names, *window, rng.randint(2, 5), OUTAGES)
    schedule.append((order_at + rng.uniform(0, 2), faults.Crash(killed.name, rng.uniform(1, 10))))
    inflict(world, schedule)
    for machine in machines:  # also those that have left at the end
        back_at = order_at + (AWAY_S if machine is away else rng.uniform(0, OUTAGES_S[1]))
        world.at(back_at, partial(world.start, machine))
    away.clock.jump(DAYS_S)
    world.run(until=order_at)
    took_s = _time_until_held(world, body, order_at + AWAY_S + HELD_S)
    world.run(until=max(world.now, window[1]))
    _go_on(world, case, body)
    return WentBack(world, took_s, len(machines) - 1 - len(world.checkers.blind - {GENESIS_DONOR}))


def _end(world: World, present: list[Machine], by_order: bool) -> None:
    def have_left() -> None:
        if any(machine.node and not machine.is_observer for machine in present):
            raise world.checkers.broken("swarm", "the run does not end")

    if by_order:
        world.owner.issue(Finish())
    run_until(world, world.now + END_S, have_left)


def _time_until_held(world: World, body: Rollback, limit: float) -> dict[PeerId, float]:
    epoch = world.owner.issue(body).number
    heard_at, took_s = dict[PeerId, float](), dict[PeerId, float]()
    while waiting := [m for m in world.machines.values() if m.name not in took_s]:
        if world.now > limit:
            raise world.checkers.broken(waiting[0].name, "it does not go back")
        for machine in waiting:
            if machine.node and rollback.epoch(machine.node.state) == epoch:
                heard_at.setdefault(machine.name, world.now)
                if _holds(world, machine, body, epoch):
                    took_s[machine.name] = world.now - heard_at[machine.name]
            elif not machine.node and machine.name in world.final_models:
                world.start(machine)  # it may have finished once more before it heard
        world.run(until=world.now + POLL_S)
    return took_s


def _holds(world: World, machine: Machine, body: Rollback, epoch: int) -> bool:
    """Whether the replica and any learner have the named state, or one that was made from it."""
    learning = machine.learner.held if machine.learner.alive else []
    by_state = {record.state_digest: record for record in world.records.values()}
    for states in filter(None, (machine.replica, learning)):
        for state, target in zip(states, body.targets, strict=True):
            lineage = world.checkers.chain_of(by_state.get(state.digest) if state else None)
            before = next((record for record in lineage if record.epoch != epoch), None)
            if before is None or before.digest != target.digest:
                return False
    return True


def _go_on(world: World, case: str, body: Rollback) -> None:
    """Checks that the run trains on or ends again, with ledgers that meet the records."""
    if case in CASES[:2]:
        finish(world, ADAPTIVE_RESUME_S)
    else:
        run_until(world, world.now + END_S, partial(has_ended, world))
    epoch = world.owner.log.epoch
    for machine in world.machines.values():
        if not _holds(world, machine, body, epoch):
            raise world.checkers.broken(machine.name, "it has left the named state's lineage")
    if case == "after finish" and any(record.epoch for record in world.records.values()):
        raise world.checkers.broken("swarm", "a finished run was merged again")


def _holds_merged_model(world: World, machine: Machine) -> None:
    state = world.node(machine.name).state
    if state.trial.fragments or any(r.version < 1 or r.catch_up for r in state.registers):
        raise world.checkers.broken(machine.name, "it holds no merged model")
