"""Simulations of a robust run whose members send well-formed but false content.

Each raises PromiseBroken. That no honest member counts as faulty is checked after every event.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Record, describe
from p2pdiloco.protocol.suspicion import Suspicion
from p2pdiloco.protocol.wire import Committed, Disputed, Heartbeat, Message
from p2pdiloco.simulation.machine import Conduct, KeyedSigner, Machine
from p2pdiloco.simulation.order_runs import Outcome, new_world, start_with_outages
from p2pdiloco.simulation.recovery import ADAPTIVE_RESUME_S, finish, run_until
from p2pdiloco.simulation.world import World

HONEST_S = 20.0
"""Faulty members behave for this long, so that they have passed their first audits."""
FLAGGED_S = 900.0
"""Time allowed until all flag a faulty member. One in eight of its merges is audited."""
WATCHED_S = 15.0
END_TOKENS = 10**8
"""Ten times what a run can train, and a thousandth of one false claim."""
INFLATION = 10**8


def _with_more_tokens(message: Message) -> Message:
    """Signs merges with counters that their contributors have not."""
    if not isinstance(message, Committed):
        return message
    record, signer = message.record, KeyedSigner(message.record.synchronizer)
    parts = [
        replace(part, tokens=part.tokens * 10, steps=part.steps * 10)
        for part in record.contributors
    ]
    inflated = replace(record, contributors=tuple(parts))
    total = record.tokens_total + inflated.tokens - record.tokens
    return Committed(replace(inflated, tokens_total=total).signed(signer))


def forging_counters(machine: Machine) -> Conduct:
    def rewrite(message: Message) -> Message:
        is_own = isinstance(message, Committed) and message.record.synchronizer == machine.name
        return _with_more_tokens(message) if is_own else message

    return Conduct(rewrite=rewrite)


def framing(victim: PeerId) -> Callable[[Message], Message]:
    """Suspects the victim in every heartbeat, and disputes the merges that it should pass on."""

    def rewrite(message: Message) -> Message:
        if isinstance(message, Heartbeat):
            return replace(message, suspicions=(Suspicion(victim, "harmful"),))
        if isinstance(message, Committed) and message.record.synchronizer == victim:
            return Disputed(message.record)
        return message

    return rewrite


CONDUCTS: Mapping[str, Callable[[Machine], Conduct]] = {
    "false merges": lambda _: Conduct(merges_falsely=True),
    "false merges, inputs withheld": lambda _: Conduct(merges_falsely=True, withholds=True),
    "forged counters": forging_counters,
    "inflated tokens": lambda _: Conduct(tokens_factor=INFLATION),
    "inflated steps": lambda _: Conduct(steps_factor=INFLATION, tokens_factor=INFLATION),
    "harmful": lambda _: Conduct(is_harmful=True),
}


def simulate_misconduct(seed: int, kind: str) -> Outcome:
    """One member of four, or two of eight, misbehave until everybody has flagged them."""
    num_faulty = 1 + seed % 2
    strategy = random.Random(seed).choice(("fixed", "adaptive"))
    world = new_world(seed, strategy, 4 * num_faulty, end_tokens=END_TOKENS)
    faulty = list(world.machines.values())[:num_faulty]
    world.start_all()
    world.run(until=HONEST_S)
    for machine in faulty:
        machine.conduct, machine.is_faulty = CONDUCTS[kind](machine), True
    run_until(world, world.now + FLAGGED_S, partial(_all_flag, world, faulty))
    outcome = Outcome(world, world.now - HONEST_S)
    world.run(until=world.now + WATCHED_S)
    for machine in faulty:
        world.crash(machine)
    finish(world, ADAPTIVE_RESUME_S)
    for machine in world.up:
        _goes_on_without_proofs(world, machine)
    return outcome


def _all_flag(world: World, faulty: Sequence[Machine]) -> None:
    for machine in (m for m in world.up if not m.is_faulty):
        flagged = world.node(machine.name).state.faulty
        if unflagged := [each.name for each in faulty if each.name not in flagged]:
            raise world.checkers.broken(machine.name, f"it does not flag {unflagged}")


def _goes_on_without_proofs(world: World, machine: Machine) -> None:
    state, held = world.node(machine.name).state, lineages(world, machine)
    if state.is_ending:
        raise world.checkers.broken(machine.name, "false counters have ended the run")
    if kept := [record for record in state.proofs.values() if record in held]:
        raise world.checkers.broken(machine.name, f"it has not rolled back {describe(kept[0])}")


def lineages(world: World, machine: Machine) -> list[Record]:
    """Returns all merges that have gone into the machine's model."""
    chains = [register.chain for register in world.node(machine.name).state.registers]
    return [record for chain in chains if chain for record in world.checkers.chain_of(chain.head)]


def simulate_framing(seed: int) -> World:
    """One member of four, or two of eight, accuse an honest one throughout drawn outages."""
    num_faulty = 1 + seed % 2
    world = new_world(seed, "adaptive", 4 * num_faulty)
    *faulty, victim = list(world.machines.values())[: num_faulty + 1]
    for machine in faulty:
        machine.conduct, machine.is_faulty = Conduct(rewrite=framing(victim.name)), True
    world.run(until=start_with_outages(world, random.Random(seed)))
    finish(world, ADAPTIVE_RESUME_S)
    return world
