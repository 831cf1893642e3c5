"""Simulation runs of a new run that is left unattended, with sleeps, hangs and changes of speed.

Such a run is a *night*. The first machine is the owner's node, which may also be paused, and the
others are its *friends*. Each `simulate_` function returns the world at its end, or raises
PromiseBroken.
"""

import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from p2pdiloco.protocol.ending import is_confirmed
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.simulation import faults, promises
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.network import HALL_LINKS, HOME_LINKS
from p2pdiloco.simulation.recovery import run_until
from p2pdiloco.simulation.runtime import GENESIS_DONOR, STEP_TOKENS, Swarm, Trace
from p2pdiloco.simulation.schedule import draw_pauses, inflict
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.quorum.model_check import TOO_SLOW

OVERSHOOT_MAX = 1.1
"""The most tokens, counted or not, that a final model may have in its least trained fragment, as a
multiple of the run's tokens. If a fault costs one fragment some work, that work is trained again,
and so the other fragments get more."""
RUN_S = (35.0, 60.0)
"""The time in which the members would train the run without faults."""
STEP_S = (0.4, 0.8)
FAULTS_FROM_S = 10.0
OUTAGE_S = (5.0, 120.0)
"""An outage may end within a round, or outlast the run and the others' wait at its end."""
FACTORS = (2, 5, 20, 100)
END_S = 900.0
"""Time allowed from the last fault until the end. A faster member alone may wait ten minutes."""
WATCH_S = 2.0

Schedule = Iterator[tuple[float, faults.Fault]]

SPLIT_RUN_S = (15.0, 25.0)
APART_S = (20.0, 150.0)
"""The sides may meet again while one still trains, or long after both have finished."""
SLOW_DOWNLINK_S = 90.0
DOWNLINKS_MBIT_S = (0.3, 1.0, 5.0)
INTERRUPTED_AFTER_S = (2.0, 30.0)


def simulate_night(seed: int, trace: Trace | None = None) -> World:
    """Runs one seed and returns the world at its end, or raises PromiseBroken."""
    rng = random.Random(seed)
    num_members = rng.choices((2, 3, 4), (6, 3, 1))[0]
    steps_s = [rng.uniform(*STEP_S) for _ in range(num_members)]
    steps_s[rng.randrange(len(steps_s))] *= rng.choice((1, 1, 1 / 4, 20, 40))
    run_s = rng.uniform(*RUN_S)
    world = new_night(seed, steps_s, run_s, trace)
    world.checkers.replay_command = f"python -m p2pdiloco.simulation {seed} night"
    schedule = [each for name in world.machines for each in _outages(rng, name, run_s)]
    schedule += [each for name in world.machines for each in _speed_changes(rng, name, run_s)]
    schedule += draw_pauses(world, FAULTS_FROM_S, 2 * run_s)
    world.start_all()
    calm_from = max(inflict(world, schedule), 2 * run_s)
    world.at(calm_from, partial(_hurry, world))
    end_night(world, calm_from + END_S, friends_serve=rng.random() < 0.7)
    return world


def simulate_split_end(seed: int, trace: Trace | None = None) -> World:
    """Runs one seed in which a partition outlasts the end of the run, and later replays are slow.

    Each side ends with a model of its own. When the sides meet again, a second partition or a crash
    may interrupt the side that has to change its lineage.
    """
    rng = random.Random(seed)
    num_members = rng.choices((2, 3, 4), (4, 4, 1))[0]
    steps_s = [rng.uniform(*STEP_S) for _ in range(num_members)]
    run_s = rng.uniform(*SPLIT_RUN_S)
    world = new_night(seed, steps_s, run_s, trace, has_slow_links=True)
    world.checkers.replay_command = f"python -m p2pdiloco.simulation {seed} split-end"
    _, *friends = world.machines
    side = tuple(rng.sample(friends, rng.randint(1, len(friends))))
    parted_at = rng.uniform(0.8, 1.6) * run_s
    apart_s = rng.uniform(*APART_S)
    met_at = parted_at + apart_s

    schedule: list[tuple[float, faults.Fault]] = [(parted_at, faults.Partition(side, apart_s))]
    for name in world.machines:
        mbit_s = rng.choice(DOWNLINKS_MBIT_S)
        schedule.append((met_at, faults.SlowDownlink(name, SLOW_DOWNLINK_S, mbit_s)))
    for fault in _interruptions(rng, side, list(world.machines)):
        after_s = rng.uniform(*INTERRUPTED_AFTER_S)
        schedule.append((met_at + after_s, fault))
    world.start_all()
    calm_from = inflict(world, schedule)
    await_end(world, calm_from + END_S, friends_serve=rng.random() < 0.85)
    return world


def new_night(
    seed: int,
    steps_s: Sequence[float],
    run_s: float,
    trace: Trace | None = None,
    has_slow_links: bool = False,
) -> World:
    """Returns a world in which nothing has started, with members of these step times."""
    rng = random.Random(f"night {seed}")
    swarm = Swarm(
        num_machines=len(steps_s),
        links=rng.choice((HALL_LINKS, HOME_LINKS)),
        state_bytes=400_000,
        wait_for=len(steps_s),
        owner_trains=True,
    ).with_defaults(rng.choice((1_000_000, 30_000_000)))
    step_tokens = rng.choice((STEP_TOKENS // 4, STEP_TOKENS))
    end_tokens = int(sum(run_s / step_s for step_s in steps_s) * step_tokens)
    world = World(seed, replace(swarm, end_tokens=end_tokens), trace)
    for machine, step_s in zip(world.machines.values(), steps_s, strict=True):
        machine.learner.step_s = step_s
        machine.learner.tokens_per_step = step_tokens
    _watch(world, has_slow_links)
    return world


def end_night(world: World, limit: float, friends_serve: bool = True) -> None:
    """Runs until the end like `await_end`, and also checks the tokens in each final model."""
    await_end(world, limit, friends_serve)
    for machine in world.machines.values():
        check_overshoot(world, machine)


def await_end(world: World, limit: float, friends_serve: bool = True) -> None:
    """Runs until the end, and checks the final models.

    With `friends_serve`, members who finish without the owner keep serving their model. Otherwise
    they switch their machines off.
    """
    if friends_serve:
        _serve(world)
    run_until(world, limit, partial(_has_ended, world))
    bootstrap_peer = world.machines[GENESIS_DONOR]
    friends = (m for m in world.machines.values() if not m.is_owner)
    models = [m.replica if m.node else world.final_models[m.name] for m in friends]
    if bootstrap_peer.replica not in models and is_confirmed(world.node(GENESIS_DONOR).state):
        raise world.checkers.broken(GENESIS_DONOR, "no friend has its model, and it is not told")
    world.endings.check_claims()


def check_overshoot(world: World, machine: Machine) -> None:
    """Checks the tokens that have gone into the model which the machine holds, or last held."""
    assert world.swarm.end_tokens
    by_state = {record.state_digest: record for record in world.records.values()}
    heads = (by_state.get(state.digest) if state else None for state in machine.replica)
    tokens = min(sum(r.tokens + r.discounted for r in world.checkers.chain_of(h)) for h in heads)
    share = tokens / world.swarm.end_tokens
    what = "times the run's tokens are in its model"
    world.checkers.hold(machine.name, promises.at_most(what, share, OVERSHOOT_MAX))


def _outages(rng: random.Random, name: PeerId, run_s: float) -> Schedule:
    """Draws consecutive outages of one machine."""
    at = FAULTS_FROM_S
    for _ in range(rng.choice((0, 1, 1, 2))):
        at += rng.uniform(1, run_s)
        duration_s = rng.uniform(*OUTAGE_S)
        kind = rng.choices((faults.Sleep, faults.Hang, faults.Crash, faults.Leave), (3, 3, 1, 1))[0]
        sleep = faults.Sleep(name, duration_s, stops_clock=rng.random() < 0.5)
        yield at, sleep if kind is faults.Sleep else kind(name, duration_s)
        at += duration_s


def _speed_changes(rng: random.Random, name: PeerId, run_s: float) -> Schedule:
    if rng.random() < 0.6:
        factor = rng.choice(FACTORS) ** rng.choice((1, -1))
        change = faults.SpeedChange(name, rng.uniform(*OUTAGE_S), factor)
        yield rng.uniform(FAULTS_FROM_S, run_s), change


def _hurry(world: World) -> None:
    """Gives a slow member the usual speed, since it may have the rest of the run to itself."""
    for machine in world.machines.values():
        machine.learner.step_s = min(machine.learner.step_s, max(STEP_S))


def _watch(world: World, has_slow_links: bool) -> None:
    """Checks periodically that no node refuses another's work, and corrects the wall clocks.

    All nodes are honest, so the only valid refusal is that the work arrived too late over a slow
    link.
    """
    world.at(world.now + WATCH_S, partial(_watch, world, has_slow_links))
    for machine in world.up:
        refusal = world.node(machine.name).state.trial.refusal
        if not (has_slow_links and refusal.endswith(TOO_SLOW)):
            world.checkers.hold(machine.name, refusal)
        if world.now % (10 * WATCH_S) == 0:
            world.read_clock(machine)


def _serve(world: World) -> None:
    """Periodically restarts members as the daemon does.

    A member that has finished with another model than the owner's starts again, only to serve it.
    If the run then resumes, that member restarts to train.
    """
    world.at(world.now + WATCH_S, partial(_serve, world))
    for machine in world.machines.values():
        if machine.only_serves and machine.answers and not world.node(machine.name).state.is_ending:
            world.leave(machine)
            machine.only_serves = False
            del world.final_models[machine.name]
            world.start(machine)
        elif not (machine.node or machine.is_owner or machine.only_serves):
            model = world.final_models.get(machine.name)
            if model and model != world.machines[GENESIS_DONOR].replica:
                machine.only_serves = True
                world.start(machine)


def _has_ended(world: World) -> None:
    """Checks that every node has finished or says whom it waits for.

    Nodes that still serve must have the bootstrap peer's model.
    """
    for machine in world.machines.values():
        ending = machine.node.ending if machine.node else None
        if ending is None:
            is_done = machine.name in world.final_models and not machine.only_serves
        else:
            is_done = machine.answers and bool(ending.is_finished or ending.awaited)
        if not is_done:
            why = ending.explanation if ending else "it is down"
            raise world.checkers.broken(machine.name, f"it does not finish: {why or 'it trains'}")
        if machine.only_serves and machine.replica != world.machines[GENESIS_DONOR].replica:
            raise world.checkers.broken(machine.name, "it serves another model than the owner's")


def _interruptions(
    rng: random.Random, side: tuple[PeerId, ...], names: list[PeerId]
) -> list[faults.Fault]:
    possible: list[faults.Fault] = [
        faults.Partition(side, rng.uniform(*APART_S)),
        faults.Crash(rng.choice(names), rng.uniform(*INTERRUPTED_AFTER_S)),
    ]
    return rng.sample(possible, rng.randint(0, len(possible)))
