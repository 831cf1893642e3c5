"""Simulation runs with random faults in each kind of rounds, and during orders.

The orders tested here revoke a member, amend the learning rates, or finish the run. Meanwhile the
machines suffer only `schedule.OUTAGES`, which leave disks and clocks alone.

Each run raises PromiseBroken on a violation. After every event, the checkers also verify that no
honest member is flagged.

The helpers that are named like predicates, such as `is_shut_out` and `has_ended`, return nothing.
They raise PromiseBroken unless their condition holds, and `run_until` lets time pass until they no
longer raise.
"""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.protocol.signed.orders import (
    Amendment,
    Finish,
    Revocation,
    amendment_of,
    fingerprint,
)
from p2pdiloco.protocol.state import Condition
from p2pdiloco.simulation import faults
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.network import HALL_LINKS, HOME_LINKS
from p2pdiloco.simulation.recovery import ADAPTIVE_RESUME_S, finish, run_until, suffer
from p2pdiloco.simulation.runtime import Swarm, Trace
from p2pdiloco.simulation.schedule import OUTAGES, draw_pauses, draw_schedule, inflict
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.gossip.topology import everybody, hypercube

# For each kind of run, a function that turns a swarm with fixed rounds into that kind.
STRATEGIES: Mapping[str, Callable[[Swarm], Swarm]] = {
    "defaults": lambda swarm: swarm.with_defaults(1_000_000),
    "paced": lambda swarm: replace(STRATEGIES["adaptive"](swarm), slack_steps=3),
    "fixed": lambda swarm: swarm,
    "adaptive": lambda swarm: replace(
        swarm, adaptive=Payloads(num_values=1_000_000, density=1 / 32), keep_in_flight=0.75
    ),
    "two-stage": lambda swarm: replace(STRATEGIES["adaptive"](swarm), contributors_max=3),
    "scaled": lambda swarm: replace(
        STRATEGIES["adaptive"](swarm), keep_in_flight=1.0, autoscales=True
    ),
    "scaled two-stage": lambda swarm: replace(STRATEGIES["scaled"](swarm), contributors_max=3),
    "diloco": lambda swarm: replace(swarm, blocks=True, num_fragments=1, overlap_steps=1),
    "hybrid": lambda swarm: replace(swarm, mixes_below_quorum=True, quorum=2),
    "rl": lambda swarm: replace(swarm, rolls_out=True, num_fragments=1, overlap_steps=1),
    "gossip": lambda swarm: replace(swarm, gossip=GossipPlan(mix1=hypercube, mix2=None, seed="")),
    "factored": lambda swarm: replace(
        swarm,
        gossip=GossipPlan(mix1=hypercube, mix2=everybody, seed="", by_quorum=True),
        quorum=2,
    ),
}
ORDER_AT_S = 25.0
OUTAGES_FROM_S = 15.0
OUTAGES_UNTIL_S = 40.0
"""All outages together are shorter than the time for which the end waits for a silent member."""
OUT_S = 60.0
"""The time allowed from the last outage until every member shuts out a revoked member."""
WATCHED_S = 15.0
END_S = 300.0
"""Time allowed from the last outage, or from the end if that is later, until all are finished."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a simulation run. `took_s` is the time from the cause to its awaited effect."""

    world: World
    took_s: float


def new_world(
    seed: int,
    strategy: str,
    num_machines: int,
    trace: Trace | None = None,
    end_tokens: int | None = None,
    has_observer: bool | None = None,
    owner_trains: bool = False,
) -> World:
    """Returns a world in which nothing has started. Its details follow the seed."""
    rng = random.Random(f"swarm {seed}")
    swarm = Swarm(
        num_machines=num_machines,
        num_fragments=rng.randint(2, 4),
        term_merges=rng.choice((1, 4)),
        links=rng.choice((HALL_LINKS, HOME_LINKS)),
        state_bytes=400_000,
        end_tokens=end_tokens,
        has_observer=rng.random() < 0.5 if has_observer is None else has_observer,
    )
    if owner_trains:
        swarm = replace(swarm, has_observer=False, owner_trains=True)
    return World(seed, STRATEGIES[strategy](swarm), trace)


def simulate_defaults(seed: int, trace: Trace | None = None, owner_trains: bool = False) -> World:
    """Runs all kinds of fault on a new run's settings. Some members may share an invite."""
    rng = random.Random(seed)
    swarm = Swarm(
        num_machines=rng.randint(1, 7),
        links=rng.choice((HALL_LINKS, HOME_LINKS)),
        state_bytes=400_000,
        end_tokens=10**7,
        invites=("shared",) * rng.choice((0, 0, 0, 2, 7)),
        has_observer=rng.random() < 0.75 and not owner_trains,
        owner_trains=owner_trains,
    )
    world = World(seed, swarm.with_defaults(rng.choice((1_000_000, 30_000_000))), trace)
    return _suffer_unequally(world, rng, "train" if owner_trains else "defaults")


def simulate_train(seed: int, trace: Trace | None = None) -> World:
    """Does the same for a run of `train`, whose owner trains too, and pauses at times."""
    return simulate_defaults(seed, trace, owner_trains=True)


def simulate_robust_run(seed: int, trace: Trace | None = None) -> World:
    """Runs all kinds of fault on rounds that differ from the default ones."""
    rng = random.Random(seed)
    strategy = ("fixed", "adaptive", "two-stage", "scaled", "scaled two-stage")[seed % 5]
    return _suffer_unequally(new_world(seed, strategy, rng.randint(1, 7), trace), rng, "robust")


def _owner_trains(seed: int) -> bool:
    """Chooses half of the seeds, both odd and even ones, since the parity decides other things."""
    return seed % 4 in (1, 2)


def _suffer_unequally(world: World, rng: random.Random, kind: str) -> World:
    """Runs drawn faults and checks the recovery. One member may be far faster or slower."""
    world.checkers.replay_command = f"python -m p2pdiloco.simulation {world.seed} {kind}"
    next(iter(world.machines.values())).learner.step_s *= rng.choice((1 / 12, 1, 12))
    world.start_all(spread_s=rng.choice((0.5, 6.0)))
    suffer(world, rng)
    ends = [m.learner.next_boundary for m in world.learners] + [m.disk.free_at for m in world.up]
    world.run(until=max(world.now, *ends))  # a slowed step or queued write outlasts its fault
    if not all(machine.is_faulty for machine in world.learners):
        finish(world, ADAPTIVE_RESUME_S)
    return world


def simulate_revocation(seed: int, strategy: str = "adaptive") -> Outcome:
    """Revokes a member during outages, by name or by an invite that a kept member shares."""
    rng = random.Random(seed)
    world = new_world(seed, strategy, rng.randint(3, 7), owner_trains=_owner_trains(seed))
    revoked, kept, *_ = (machine for machine in world.machines.values() if not machine.is_owner)
    revoked.invite = kept.invite = invite = "a" * 64
    by_invite = Revocation(invites=(invite,), kept=(fingerprint(kept.name),))
    calm_from = start_with_outages(world, rng)
    world.run(until=ORDER_AT_S)
    world.owner.issue(by_invite if seed % 2 else Revocation(members=(revoked.name,)))
    run_until(world, calm_from + OUT_S, lambda: is_shut_out(world, revoked))
    outcome = Outcome(world, world.now - ORDER_AT_S)
    world.run(until=max(world.now, calm_from) + WATCHED_S)
    # The revocation must survive a restart of every node.
    for machine in world.up:
        world.crash(machine)
        world.start(machine)
    is_shut_out(world, revoked)
    before = set(world.records)
    world.run(until=world.now + WATCHED_S)
    for record in (r for key, r in world.records.items() if key not in before):
        # The revoked machine may go on merging by itself, but not with anybody else.
        if record.tokens_of(revoked.name) and record.num_members > 1:
            raise world.checkers.broken(revoked.name, f"it is revoked, and in {record}")
    world.crash(revoked)
    _require_in_company(world, kept)
    if not world.swarm.gossip:
        finish(world, ADAPTIVE_RESUME_S)
    return outcome


def is_shut_out(world: World, revoked: Machine) -> None:
    """Checks that no running node admits the revoked machine."""
    for machine in world.machines.values():
        if machine is not revoked and machine.node and machine.admits(revoked):
            raise world.checkers.broken(machine.name, f"it admits the revoked {revoked.name}")


def _require_in_company(world: World, kept: Machine) -> None:
    if not all(world.node(m.name).state.is_alive(kept.name) for m in world.up):
        raise world.checkers.broken(kept.name, "it was to be kept, and is shut out")


def simulate_amendment(seed: int, strategy: str = "adaptive") -> World:
    """Amends the learning rates twice during outages. Replicas are compared after every event."""
    rng = random.Random(seed)
    world = new_world(seed, strategy, rng.randint(2, 6), owner_trains=_owner_trains(seed))
    calm_from = start_with_outages(world, rng)
    for at, rate in ((ORDER_AT_S, 0.5), (ORDER_AT_S + 5, 0.25)):
        world.run(until=at)
        version = rng.randint(0, 2) + max(r.version for r in world.records.values())
        newest = Amendment(rate / 100, outer_learning_rate=rate, from_version=version)
        world.owner.issue(newest)
    run_until(world, calm_from + ADAPTIVE_RESUME_S, lambda: _is_in_force(world, newest))
    world.run(until=max(world.now, calm_from))  # An outage may outlast the amendment's spread.
    finish(world, ADAPTIVE_RESUME_S)
    _is_in_force(world, newest)
    for record in world.records.values():
        parent = world.records.get(record.parent)
        # No record may name an older amendment than its parent, or one that is not yet in force.
        numbers = [r.amendment.number if r and r.amendment else 0 for r in (parent, record)]
        if numbers[0] > numbers[1] or record.version < amendment_of(record.amendment).from_version:
            raise world.checkers.broken("swarm", f"{record} names the wrong amendment")
    return world


def _is_in_force(world: World, amendment: Amendment) -> None:
    """Checks that every learner and the newest record of every fragment follow `amendment`."""
    for machine in world.learners:
        chains = [register.chain for register in world.node(machine.name).state.registers]
        named = {amendment_of(c.head.amendment) if c and c.head else None for c in chains}
        if named | {machine.learner.amendment} != {amendment}:
            raise world.checkers.broken(machine.name, f"it does not follow {amendment}")


def simulate_ending(seed: int, strategy: str = "adaptive", has_outages: bool = True) -> Outcome:
    """Ends a run by its tokens or by an order, during outages and while a member joins."""
    rng = random.Random(seed)
    num_machines = rng.randint(3, 6)
    by_tokens = seed % 2
    end_tokens = int(num_machines * ORDER_AT_S * 300) if by_tokens else None
    world = new_world(
        seed, strategy, num_machines, None, end_tokens, owner_trains=_owner_trains(seed)
    )
    calm_from = start_with_outages(world, rng, has_outages)
    if has_outages:
        late = next(machine.name for machine in world.machines.values() if not machine.is_owner)
        # A machine that comes back with an empty disk plays the member that joins late.
        inflict(world, [(1.0, faults.Crash(late, rng.uniform(15, ORDER_AT_S), wiped=True))])
    if not by_tokens:
        world.run(until=ORDER_AT_S)
        world.owner.issue(Finish())
    run_until(world, calm_from + END_S, lambda: _has_reached_end(world))
    reached_at = world.now
    run_until(world, max(calm_from, reached_at) + END_S, lambda: has_ended(world))
    return Outcome(world, world.now - reached_at)


def _has_reached_end(world: World) -> None:
    if not any(world.node(machine.name).state.is_ending for machine in world.up):
        raise world.checkers.broken("swarm", "the run does not reach its end")


def has_ended(world: World) -> None:
    """Checks that all members have left finished, and with the same model as the owner."""
    checkers = world.checkers
    models = dict(world.final_models)
    for machine in world.up:
        # A member that is running again has not finished. Only the owner's stays up at the end.
        models.pop(machine.name, None)
        if machine.is_owner and world.node(machine.name).condition is Condition.FINISHED:
            models[machine.name] = machine.replica
    members = (m for m in world.machines.values() if not world.owner.log.revocation_of(m.name))
    late = [machine.name for machine in members if machine.name not in models]
    if late:
        raise checkers.broken("swarm", f"{late} are not finished")
    if len({tuple(model) for model in models.values()}) > 1:
        versions = {name: [s and s.version for s in model] for name, model in models.items()}
        raise checkers.broken("swarm", f"members end with different models: {versions}")


def start_with_outages(world: World, rng: random.Random, has_outages: bool = True) -> float:
    """Starts all machines, and returns when the last outage will be over."""
    world.start_all()
    names = list(world.machines)
    num = rng.randint(2, 5) if has_outages else 0
    schedule = draw_schedule(rng, names, OUTAGES_FROM_S, OUTAGES_UNTIL_S, num, OUTAGES)
    if has_outages:
        schedule += draw_pauses(world, OUTAGES_FROM_S, OUTAGES_UNTIL_S)
    return inflict(world, schedule)
