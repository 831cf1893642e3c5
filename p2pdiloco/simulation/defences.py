"""Simulates the defences: screening, audits, and the checks of unwitnessed work."""

import copy
import random
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial

from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH, Attestation, Record
from p2pdiloco.protocol.suspicion import Finding
from p2pdiloco.protocol.wire import head_of
from p2pdiloco.simulation.disk import digest
from p2pdiloco.simulation.machine import Contribution, Machine
from p2pdiloco.simulation.runtime import STALL_S, Runtime

SCREEN_S = AUDIT_S = 0.05
EVIDENCE = 0.35
"""The weight of a finding, as in `optim.screening`."""
PARTS_MIN = 3
"""The fewest contributions that real screening can compare."""
ERROR_RATE = 0.02
"""The share of findings that are wrong."""

KEEP_S = 0.2
EVALUATION_S = 2.0
LOSS_NOISE = 0.02
"""The loss of a sound model varies by this share from one merge to the next."""
HALF_LEARNT_TOKENS = 50_000
RUINED_LOSS = 6.0


def merged_digest(inputs: Iterable[str]) -> str:
    """Returns the digest of the payload that an honest merge of these contributions gives."""
    return digest("payload", list(inputs))


def keep_input(machine: Machine, contribution: Contribution) -> None:
    """Keeps a contribution for auditors, and drops those of the fragment's older versions."""
    p = contribution.round.fragment
    oldest = contribution.round.version - REVERT_DEPTH
    kept = machine.inputs.items()
    machine.inputs = {key: r for key, r in kept if r.fragment != p or r.version > oldest}
    machine.inputs[contribution.digest] = contribution.round


class Audits:
    """Executes the screening and audit actions of a world's nodes.

    Real screening is statistical, so the simulation reports the truth with occasional errors. An
    audit downloads what the daemon would, and recomputes the payload's digest from the digests of
    its inputs.
    """

    def __init__(self, world: Runtime):
        self.world = world

    def screen(self, machine: Machine, action: actions.ScreenContributions) -> None:
        """Reports a finding on each contribution, if there are enough to compare."""
        if len(action.parts) < PARTS_MIN:
            return
        world = self.world
        pulled = machine.pulled[action.round]
        findings = tuple(self._finding(pulled[part.peer]) for part in action.parts)
        screened = events.ContributionsScreened(findings)
        world.compute(machine, SCREEN_S, partial(world.handle, machine, screened))

    def _finding(self, contribution: Contribution) -> Finding:
        conduct = self.world.machines[contribution.peer].conduct
        is_inflated = conduct.steps_factor > 1
        is_guilty = is_inflated or conduct.is_harmful
        is_mistaken = self.world.rng.random() < ERROR_RATE
        is_bad = is_guilty != is_mistaken
        evidence = EVIDENCE if is_bad else -EVIDENCE
        return Finding(contribution.peer, "inflated" if is_inflated else "harmful", evidence)

    def audit(self, machine: Machine, action: actions.AuditMerge) -> None:
        """Fetches all inputs at once, each from the first of the candidates that serves it."""
        world = self.world
        record = action.record
        done_at = world.now
        for author, (wanted, num_bytes, _) in _inputs_of(record):
            peers = (machine.name, author, *action.donors)
            source = next((p for p in peers if self._serves(machine, p, wanted)), None)
            if source is None:
                withheld = record.synchronizer in action.donors
                failed = events.AuditFailed(record, "nobody serves one of its inputs", withheld)
                world.soon(machine, STALL_S, partial(world.handle, machine, failed))
                return
            done_at = max(done_at, world.network.carry(source, machine.name, num_bytes, world.now))
        world.soon(machine, done_at - world.now + AUDIT_S, partial(self._judge, machine, record))

    def _serves(self, machine: Machine, peer: PeerId, wanted: str) -> bool:
        """Returns whether `peer` would give `machine` the contribution with the digest `wanted`."""
        other = self.world.reaches(machine, peer)
        if not other:
            return False
        if other is not machine and (other.lying or other.conduct.withholds):
            return False
        return wanted in other.inputs or any(wanted in kept for kept in other.disk.proofs.values())

    def _judge(self, machine: Machine, record: Record) -> None:
        inputs = [attestation.payload_digest for _, attestation in _inputs_of(record)]
        flaw = None
        if merged_digest(inputs) != record.payload_digest:
            flaw = "its payload is not the merge of its contributions"
            machine.disk.proofs[record.digest] = inputs
        self.world.handle(machine, events.MergeAudited(record, flaw))


class ModelChecks:
    """Executes the actions that evaluate a model, and that keep or drop a *fallback*: a copy of the
    model to return to.

    The held-out loss comes from a formula. It falls with the merged tokens, with some noise, and
    stays high forever once a ruinous merge has entered the model.
    """

    def __init__(self, world: Runtime):
        self.world = world
        self.ruined: set[str] = set()
        """The digests of the records that were made to ruin the model."""
        self.num_trials = 0
        self.failing: Counter[PeerId] = Counter()
        """How many of each machine's next evaluations fail."""

    def carry_out(self, machine: Machine, action: actions.CheckAction) -> None:
        world = self.world
        disk = machine.disk
        if isinstance(action, actions.DropFallback):
            disk.fallback = None
        elif isinstance(action, actions.EvaluateModel):
            evaluation = self._evaluate(machine)
            world.compute(machine, EVALUATION_S, partial(self._report, machine, evaluation))
        else:
            assert machine.node
            if machine.node.state.trial.fragments:
                self.num_trials += 1
            disk.fallback = None if disk.full else [copy.copy(log) for log in disk.fragments]
            for log in disk.fallback or ():
                log.merges = dict(log.merges)
                log.records = dict(log.records)
            kept = events.FallbackKept("the disk is full" if disk.full else "")
            world.soon(machine, KEEP_S, partial(world.handle, machine, kept))

    def _report(self, machine: Machine, evaluated: events.ModelEvaluated) -> None:
        """Delivers an evaluation. If the learner hangs, the evaluation fails when it is
        restarted."""
        if machine.learner.is_hung:
            failed = events.ModelEvaluated(None, failure="the learner died")
            self.world.soon(machine, EVALUATION_S, partial(self._report, machine, failed))
        else:
            self.world.handle(machine, evaluated)

    def is_ruined(self, head: Record | None) -> bool:
        """Returns whether the lineage that ends at `head` contains a ruinous merge."""
        while head and self.ruined and head.digest not in self.ruined:
            head = self.world.records.get(head.parent)
        return head is not None and head.digest in self.ruined

    def _evaluate(self, machine: Machine) -> events.ModelEvaluated:
        """Evaluates the machine's model by the formula, unless this evaluation is set to fail."""
        assert machine.node
        if self.failing[machine.name]:
            self.failing[machine.name] -= 1
            return events.ModelEvaluated(None, failure="the learner died")
        heads = [head_of(register.chain) for register in machine.node.state.registers]
        digests = tuple(head.digest for head in heads)
        if any(self.is_ruined(self.world.records.get(digest)) for digest in digests):
            return events.ModelEvaluated(RUINED_LOSS, digests)
        tokens = min(head.tokens_total for head in heads)
        noise = random.Random(digests[0]).uniform(-LOSS_NOISE, LOSS_NOISE)
        loss = 1 + 4 / (1 + tokens / HALF_LEARNT_TOKENS)
        return events.ModelEvaluated(loss * (1 + noise), digests)


def _inputs_of(record: Record) -> Sequence[tuple[PeerId, Attestation]]:
    return [(part.peer, part.attestation) for part in record.contributors if part.attestation]
