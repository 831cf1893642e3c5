"""Simulation runs in which one member tries to take the run, or all come and go.

Each raises PromiseBroken. That no honest member counts as faulty is checked after every event.
"""

import math
import random
from dataclasses import dataclass, replace
from functools import partial

from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Contributor, Record
from p2pdiloco.protocol.state import Condition
from p2pdiloco.protocol.trust import witnesses
from p2pdiloco.protocol.trust.merge_limits import attest, norm_limit_after, steps_limit, subject_of
from p2pdiloco.protocol.wire import Committed
from p2pdiloco.simulation import faults
from p2pdiloco.simulation.disk import State, digest, genesis_digest
from p2pdiloco.simulation.machine import RUN_ID, KeyedSigner, Machine, credential_for
from p2pdiloco.simulation.order_runs import END_S, new_world, start_with_outages
from p2pdiloco.simulation.recovery import ADAPTIVE_RESUME_S, finish, run_until
from p2pdiloco.simulation.schedule import inflict
from p2pdiloco.simulation.world import World

ATTACKS = ("builds a heavier lineage", "extends the head alone", "claims the run's end")
NUM_MEMBERS, NUM_KEYS = 4, 10
RUN_S = 150.0
"""The four would train the run's tokens in this time."""
ATTACK_AT_S, FORGE_S = 45.0, 4.0
NIGHT_S = (40.0, 70.0)
"""In two runs of three, all honest members or all but one are away this long as it begins."""
ONLINE_S, NUM_SESSIONS = 60.0, 10
"""Members stay this long on average and are away twice as long, for so many times this. None is
online a fifth of the time, and one two fifths."""


@dataclass(frozen=True, slots=True)
class Takeover:
    """`num_ruined` honest members end on a ruined model. `shortfall` is the share of the run's
    tokens that their model lacks."""

    world: World
    num_ruined: int
    shortfall: float


class Forger:
    """A member with a rewritten program. Beside its node, which follows the run, it signs merges
    that never took place with ten keys, and keeps every limit that a record can be held to."""

    def __init__(self, world: World, machine: Machine, attack: str) -> None:
        self._world, self._machine, self._attack = world, machine, attack
        self._keys = [machine.name, *(PeerId(f"key-{n}") for n in range(1, NUM_KEYS))]
        self.forged: set[str] = set()
        self.is_followed = False

    def begin(self) -> None:
        self._machine.is_faulty = True
        self._forge_all()

    def _forge_all(self) -> None:
        world, machine = self._world, self._machine
        world.at(world.now + FORGE_S, self._forge_all)
        for fragment in range(world.swarm.num_fragments):
            self._forge(fragment, 1 if self._attack == ATTACKS[1] else 8, machine.life)

    def _forge(self, fragment: int, num_merges: int, life: int) -> None:
        world, machine = self._world, self._machine
        if not (machine.node and machine.life == life and num_merges):
            return
        register, end = machine.node.state.registers[fragment], world.swarm.end_tokens or 0
        self.is_followed |= bool(register.chain and register.chain.digest in self.forged)
        if not register.chain or register.chain.tokens_total >= end or register.busy:
            return
        record = self._record_after(fragment, register.chain.head, end)
        world.records[record.digest] = record
        self.forged.add(record.digest)
        if self._attack != ATTACKS[2]:
            world.model_checks.ruined.add(record.digest)
        machine.forged.add(record.payload_digest)
        shown = credential_for(self._keys[-1], machine.credential.invite)
        world.handle(machine, events.MessageArrived(shown.peer, Committed(record), shown))
        world.at(world.now + 0.1, partial(self._forge, fragment, num_merges - 1, life))

    def _tokens(self, parent: Record | None, end: int) -> int:
        """All that the run lacks, or for the head so few that only the loss can tell."""
        learner, total = self._machine.learner, parent.tokens_total if parent else 0
        trainable = int(FORGE_S / learner.step_s) * learner.tokens_per_step
        return (trainable, NUM_KEYS, end - total)[ATTACKS.index(self._attack)]

    def _record_after(self, fragment: int, parent: Record | None, end: int) -> Record:
        world, config = self._world, self._world.node(self._machine.name).state.config
        wanted = math.ceil(self._tokens(parent, end) / NUM_KEYS)
        parts = [Contributor(key, 1, 1) for key in sorted(self._keys)]
        steps_max = steps_limit(parent, parts, config) // NUM_KEYS
        steps = max(1, min(math.ceil(wanted / config.step_tokens_max), steps_max))
        parts = [
            Contributor(p.peer, min(wanted, steps * config.step_tokens_max), steps) for p in parts
        ]
        version, leader = parent.version + 1 if parent else 1, world.rng.choice(self._keys)
        before = parent.state_digest if parent else genesis_digest(fragment)
        payload = digest("forged", before, world.now)
        record = Record(
            run_id=RUN_ID,
            fragment=fragment,
            version=version,
            parent=parent.digest if parent else before,
            payload_digest=payload,
            payload_bytes=1000,
            state_digest=State(version - 1, before).apply(payload).digest,
            contributors=tuple(parts),
            refused=(),
            term=(version - 1) // config.term_merges,
            attempt=0,
            tokens_total=(parent.tokens_total if parent else 0) + sum(p.tokens for p in parts),
            reason="all invited have answered",
            synchronizer=leader,
            progress=parent.progress if parent else 0,
            norm=min(1.0, norm_limit_after(parent) or 1.0),
            norm_limit=norm_limit_after(parent),
        )
        return self._signed(self._with_invite(parent, record) if config.is_robust else record)

    def _with_invite(self, parent: Record | None, record: Record) -> Record:
        """Backdates the merge, which would gain it time if its clock were believed."""
        return replace(
            record,
            credentials=(credential_for(record.synchronizer, self._machine.credential.invite),),
            tokens_attested=witnesses.tokens_attested_after(parent, 0),
            voucher=witnesses.voucher_after(parent, 0),
            made_at_ms=1,
        )

    @staticmethod
    def _signed(record: Record) -> Record:
        parts = []
        for part in record.contributors:
            signer, payload = KeyedSigner(part.peer), digest(part, record.payload_digest)
            attestation = attest(signer, RUN_ID, subject_of(record), part, payload, 1000)
            parts.append(replace(part, attestation=attestation))
        return replace(record, contributors=tuple(parts)).signed(KeyedSigner(record.synchronizer))


def simulate_takeover(
    seed: int, attack: str, is_robust: bool = True, strategy: str = "defaults"
) -> Takeover:
    """One member of four attacks from some time on until the run ends, during kills and partitions.
    For a heavier lineage it is cut off at first."""
    rng = random.Random(seed)
    world = new_members(seed, is_robust, strategy)
    members = [machine for machine in world.machines.values() if not machine.is_observer]
    speed = sum(m.learner.tokens_per_step / m.learner.step_s for m in members)
    world.swarm = replace(world.swarm, end_tokens=int(RUN_S * speed))
    faulty, *honest = members
    forger = Forger(world, faulty, attack)
    start_with_outages(world, rng)
    away = honest[: rng.choice((0, 2, 3))]
    schedule: list[tuple[float, faults.Fault]] = [
        (ATTACK_AT_S + rng.uniform(-3, 3), faults.Crash(m.name, rng.uniform(*NIGHT_S)))
        for m in away
    ]
    if attack == ATTACKS[0]:
        schedule.append((ATTACK_AT_S, faults.Partition((faulty.name,), rng.uniform(*NIGHT_S))))
    calm_from = inflict(world, schedule) if schedule else ATTACK_AT_S
    world.at(ATTACK_AT_S, forger.begin)
    judged = [machine for machine in world.machines.values() if machine is not faulty]
    run_until(world, calm_from + 3 * RUN_S + END_S, partial(_have_ended, world, judged))
    if not forger.is_followed:
        raise world.checkers.broken(faulty.name, "its own node has not followed its forgeries")
    models = [_final_heads(world, machine) for machine in judged]
    num_ruined = sum(any(map(world.model_checks.is_ruined, heads)) for heads in models)
    trained = min(_real_tokens(world, head, forger.forged) for heads in models for head in heads)
    return Takeover(world, num_ruined, max(0.0, 1 - trained / (world.swarm.end_tokens or 1)))


def simulate_churn(seed: int) -> float:
    """Four honest members come and go, by kills or in order, and are partitioned twice.

    Returns the share of their tokens that is merged once all are back.
    """
    rng, world = random.Random(seed), new_members(seed)
    members = [machine for machine in world.machines.values() if not machine.is_observer]
    schedule: list[tuple[float, faults.Fault]] = []
    total_s = NUM_SESSIONS * ONLINE_S
    for machine in members:
        at = rng.expovariate(1 / ONLINE_S)
        while at < total_s:
            away_s = min(rng.expovariate(1 / (2 * ONLINE_S)), total_s - at)
            schedule.append((at, rng.choice((faults.Crash, faults.Leave))(machine.name, away_s)))
            at += away_s + rng.expovariate(1 / ONLINE_S)
    for begins in (rng.uniform(0, total_s / 3), rng.uniform(total_s / 2, total_s * 5 / 6)):
        cut_off = rng.choice(members).name
        schedule.append((begins, faults.Partition((cut_off,), rng.uniform(5, 60))))
    world.start_all()
    world.run(until=inflict(world, schedule))
    finish(world, ADAPTIVE_RESUME_S)
    heads = world.node(members[0].name).state.heads
    trained = sum(m.learner.steps_total * m.learner.tokens_per_step for m in members)
    merged = sum(head.tokens_total for head in heads) / len(heads)
    return merged / trained


def new_members(seed: int, is_robust: bool = True, strategy: str = "defaults") -> World:
    """Half of these worlds have a bootstrap peer that follows the run."""
    swarm = new_world(seed, strategy, NUM_MEMBERS).swarm
    return World(seed, replace(swarm, is_robust=is_robust))


def _have_ended(world: World, machines: list[Machine]) -> None:
    for machine in machines:
        has_left = machine.name in world.final_models and not machine.node
        if not (has_left or (machine.node and machine.node.condition is Condition.FINISHED)):
            raise world.checkers.broken(machine.name, "it does not finish")


def _final_heads(world: World, machine: Machine) -> list[Record | None]:
    by_state = {record.state_digest: record for record in world.records.values()}
    model = machine.replica if machine.node else world.final_models[machine.name]
    return [by_state.get(state.digest) if state else None for state in model]


def _real_tokens(world: World, head: Record | None, forged: set[str]) -> int:
    return sum(r.tokens for r in world.checkers.chain_of(head) if r.digest not in forged)
