"""Simulates the fallback and the evaluations with which a node checks unwitnessed work.

The held-out loss comes from a formula. It falls with the merged tokens, with some noise, and stays
high forever once a ruinous merge has entered the model.
"""

import copy
import random
from collections import Counter
from functools import partial

from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.wire import head_of
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.runtime import Runtime

KEEP_S = 0.2
EVALUATION_S = 2.0
NOISE = 0.02
"""The loss of a sound model varies by this share from one merge to the next."""
HALF_LEARNT_TOKENS = 50_000
RUINED_LOSS = 6.0


class ModelChecks:
    """Executes the actions that keep a fallback, drop it, and evaluate a model."""

    def __init__(self, world: Runtime):
        self.world = world
        self.ruined: set[str] = set()
        """The digests of the records that were made to ruin the model."""
        self.num_trials = 0
        self.tokens_while_evaluating = 0.0
        """The tokens that real learners would not have trained, because they were evaluating."""
        self.failing: Counter[PeerId] = Counter()
        """How many of each machine's next evaluations fail."""

    def carry_out(self, machine: Machine, action: actions.CheckAction) -> None:
        world = self.world
        disk = machine.disk
        if isinstance(action, actions.DropFallback):
            disk.fallback = None
        elif isinstance(action, actions.EvaluateModel):
            if not machine.is_observer:
                learner = machine.learner
                self.tokens_while_evaluating += (
                    EVALUATION_S / learner.step_s * learner.tokens_per_step
                )
            evaluation = self._evaluate(machine)
            world.compute(machine, EVALUATION_S, partial(self._report, machine, evaluation))
        else:
            assert machine.node
            self.num_trials += bool(machine.node.state.trial.fragments)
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
        noise = random.Random(digests[0]).uniform(-NOISE, NOISE)
        loss = 1 + 4 / (1 + tokens / HALF_LEARNT_TOKENS)
        return events.ModelEvaluated(loss * (1 + noise), digests)
