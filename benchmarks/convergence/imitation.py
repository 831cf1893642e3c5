"""Imitates the rounds of a cell of `benchmarks.worth` without nodes or links, for tuning.

    python -m benchmarks.convergence.imitation qlora-8 --gsm8k train.jsonl "" outer=0.3125,rate=0.2
    python -m benchmarks.convergence.imitation qlora-16 --gsm8k train.jsonl --ablate

Learners, codec and merge weights are the product's. The rounds keep a fixed period, delay and
density, and every finished step is in the next round. That makes a run several times as fast.
Each variant replaces fields of `Rule`, and all run on the tuning seed. `--ablate` sets each
exponent to zero in turn, and stores the losses.
"""

import argparse
import copy
import heapq
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, auto
from pathlib import Path

import numpy as np
import torch

from benchmarks.convergence import worth_runs
from benchmarks.convergence.adapter_cells import ADAPTER_CELLS
from benchmarks.convergence.adapter_runs import CACHE, AdapterJob
from benchmarks.convergence.worth_cells import CELLS, JOBS, TOKENS_S, TUNING_SEED
from benchmarks.harness.convergence.adapter_cell import BATCH_SIZE, STEP_S
from benchmarks.harness.convergence.whole_run import install
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.harness.unsigned_run import with_layout_of
from p2pdiloco.compress.error_feedback import error_after
from p2pdiloco.compress.sparse import SPARSE
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.merge_rules import factors_of
from p2pdiloco.planning import scaling
from p2pdiloco.planning.link_budget import merge_density
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco_daemon.workflows.doctor.comparisons import weights_of

ABLATIONS = ("", "outer=0", "trend=0", "keep=0", "lookahead=0", "outer=0.3125,rate=0.2")
"""The last one has the exponents of the rules of 0.5."""


@dataclass(frozen=True)
class Rule:
    """The rounds, and the exponents of the effective members in `planning/scaling.py`."""

    period_s: float = 6.0
    delay_s: float = 1.4
    density: float = 0.1
    length: float = 1.0
    """The share of the cell's time that is run."""
    error_decay: float = 0.97
    trend_decay: float = 0.85
    outer: float = 0.5
    trend: float = 0.5
    rate: float = 0.0
    keep: float = -0.25
    lookahead: float = -0.25


PRETRAINING = Rule(1.25, 0.85, 0.05, error_decay=1, outer=5 / 16, trend=0, rate=0.2, lookahead=-0.5)


class _Event(IntEnum):
    STEP = auto()
    MERGE = auto()
    ARRIVAL = auto()


class _Member:
    def __init__(self, trainer: LocalModel, step_s: float) -> None:
        self.trainer = trainer
        self.step_s = step_s
        self.offered = list(weights_of(trainer))
        """By fragment, the values from which its unmerged work is measured."""
        self.errors = [np.zeros_like(each) for each in self.offered]
        self.arrivals: dict[int, tuple[Vector, float]] = {}
        """By fragment, the values to continue from, and the share of the work to keep."""

    def step(self, rate_factor: float) -> None:
        trainer = self.trainer
        trainer.steer(rate_factor, 1)
        trainer.step()
        for p, (start, keep) in self.arrivals.items():
            base = start - np.float32(keep) * self.offered[p]
            trainer.rebase_fragment(p, base, keep, trainer.steps[p], trainer.tokens[p])
            self.offered[p] = start
        self.arrivals.clear()

    def offer(self, p: int, error_decay: float) -> Vector:
        local = np.empty_like(self.offered[p])
        self.trainer.read_fragment(p, local)
        candidate: Vector = self.offered[p] - local + np.float32(error_decay) * self.errors[p]
        self.offered[p] = local
        self.trainer.steps[p] = 0
        return candidate


class Imitation:
    def __init__(
        self, rule: Rule, trainers: Sequence[LocalModel], steps_s: Sequence[float]
    ) -> None:
        self._rule = rule
        self._members = list(map(_Member, trainers, steps_s, strict=False))
        self._anchors = list(weights_of(trainers[0]))
        self._trends = [np.zeros_like(anchor) for anchor in self._anchors]
        self._effective_members = 1.0

    def run(self, run_s: float, rate_factor: float) -> list[Vector]:
        """Returns the final model. `rate_factor` is that of a member alone."""
        rule = self._rule
        spacing_s = rule.period_s / len(self._anchors)
        queue = [(member.step_s, _Event.STEP, i) for i, member in enumerate(self._members)]
        queue += [((p + 1) * spacing_s, _Event.MERGE, p) for p in range(len(self._anchors))]
        heapq.heapify(queue)
        while queue:
            now, event, index = heapq.heappop(queue)
            if event is _Event.STEP and now <= run_s:
                member = self._members[index]
                began_at = now - member.step_s
                member.trainer.follow(round(began_at / self._members[0].step_s))
                decay = decay_at(began_at, round(run_s))
                member.step(rate_factor * decay * self._factor(rule.rate))
                heapq.heappush(queue, (now + member.step_s, event, index))
            elif event is _Event.MERGE and now < run_s + rule.period_s:
                self._merge(index)
                heapq.heappush(queue, (now + rule.delay_s, _Event.ARRIVAL, index))
                heapq.heappush(queue, (now + rule.period_s, event, index))
            elif event is _Event.ARRIVAL:
                self._deliver(index)
        return self._anchors

    def _merge(self, p: int) -> None:
        rule = self._rule
        present = [member for member in self._members if member.trainer.steps[p]]
        if not present:
            return
        steps = [member.trainer.steps[p] for member in present]
        shares = [each / sum(steps) for each in steps]
        self._effective_members = 1 / sum(share * share for share in shares)
        candidates = [member.offer(p, rule.error_decay) for member in present]
        sent = [_compressed(candidate, rule.density) for candidate in candidates]
        total = np.array(factors_of(shares), np.float32) @ np.stack(sent)
        merged = _compressed(total, merge_density(rule.density, len(present)))
        for member, candidate, own in zip(present, candidates, sent, strict=True):
            member.errors[p] = error_after(candidate, own, merged)
        self._trends[p] += (1 - rule.trend_decay) * (merged - self._trends[p])
        self._anchors[p] -= self._factor(rule.outer) * merged
        self._anchors[p] -= (self._factor(rule.trend) - 1) * self._trends[p]

    def _deliver(self, p: int) -> None:
        lookahead = np.float32(self._factor(self._rule.lookahead))
        for member in self._members:
            start = self._anchors[p] - lookahead * member.errors[p]
            member.arrivals[p] = (start, self._factor(self._rule.keep))

    def _factor(self, exponent: float) -> float:
        return float(self._effective_members**exponent)


def _compressed(values: Vector, density: float) -> Vector:
    return SPARSE.unpack(SPARSE.pack(values, density), values.size)


def fine_tuning_loss(job: AdapterJob, name: str, rule: Rule) -> float:
    cell = ADAPTER_CELLS[name]
    draft = job.spec(cell.steps * cell.limit, TUNING_SEED, {})
    _, trainers = job.trainers(draft, [f"m{i}" for i in range(len(cell.speeds))])
    steps_s = [STEP_S * cell.slowness / BATCH_SIZE / speed for speed in cell.speeds]
    run_s = rule.length * cell.run_s
    batches = scaling.rated_batches(1 / BATCH_SIZE, run_s / steps_s[0])
    anchors = Imitation(rule, trainers, steps_s).run(run_s, scaling.rate_factor(batches, 1))
    install(trainers[0], anchors)
    return job.loss(trainers[0])


def pretraining_loss(name: str, rule: Rule) -> float:
    cell = CELLS[name]
    job = JOBS[cell.job]
    draft = worth_runs.swarm_spec(cell, TUNING_SEED, {})
    model = job.workload.model(draft)
    spec = with_layout_of(model, draft)
    names = [f"m{i}" for i in range(len(cell.speeds))]
    trainers = [job.workload.trainer(copy.deepcopy(model), spec, [each]) for each in names]
    step_s = spec.inner.batch_size * job.example_tokens / TOKENS_S
    run_s = rule.length * job.tokens / TOKENS_S
    imitation = Imitation(rule, trainers, [step_s / speed for speed in cell.speeds])
    install(trainers[0], imitation.run(run_s, scaling.rate_factor(1, 1, run_s / step_s)))
    return round(job.workload.score(trainers[0].model)["loss"], 4)


def _varied(rule: Rule, variant: str) -> Rule:
    pairs = (each.split("=") for each in variant.split(",") if each)
    return replace(rule, **{key: float(value) for key, value in pairs})


def _store(cell: str, losses: dict[str, float], rule: Rule) -> None:
    path = RESULTS / "imitation"
    stored = read_json(path) | {cell: losses}
    rows = [(each or "none", *(runs[each] for runs in stored.values())) for each in ABLATIONS]
    report = f"Held-out losses of imitated rounds.\n\n{table(('change', *stored), rows)}"
    write(path, stored, report, {"rule": rule}, cell)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cell", choices=[*ADAPTER_CELLS, *CELLS], metavar="CELL")
    parser.add_argument("variants", nargs="*", default=[""], metavar="FIELD=NUMBER,...")
    parser.add_argument("--gsm8k", type=Path, metavar="FILE", help="for the cells of adapters")
    parser.add_argument("--ablate", action="store_true")
    parser.add_argument("--compile", action="store_true", help="their steps, with a C++ compiler")
    arguments = parser.parse_intermixed_args()
    is_adapter = arguments.cell in ADAPTER_CELLS
    if is_adapter and not arguments.gsm8k:
        parser.error(f"{arguments.cell} needs --gsm8k FILE, with GSM8K's training set")
    torch.set_num_threads(1)
    job = AdapterJob(arguments.gsm8k, CACHE, compiles=arguments.compile)
    base = Rule() if is_adapter else PRETRAINING
    losses = {}
    for variant in ABLATIONS if arguments.ablate else arguments.variants:
        rule = _varied(base, variant)
        if is_adapter:
            losses[variant] = fine_tuning_loss(job, arguments.cell, rule)
        else:
            losses[variant] = pretraining_loss(arguments.cell, rule)
        print(arguments.cell, variant, losses[variant], flush=True)
    if arguments.ablate:
        _store(arguments.cell, losses, base)


if __name__ == "__main__":
    main()
