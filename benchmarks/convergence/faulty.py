"""What faulty members cost in held-out loss, and who is named.

python -m benchmarks.convergence.faulty        9 minutes, one core; stored runs are not repeated
"""

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from random import Random

import numpy as np
import torch

from benchmarks.convergence import small_links_runs as runs
from benchmarks.harness.reporting import RESULTS, read_json, table, write_json
from p2pdiloco.compress.codec import EncodedVector, encode
from p2pdiloco.compress.error_feedback import error_after
from p2pdiloco.optim.bounds import bounds_of, size_of
from p2pdiloco.optim.merge import Vector, norm, token_weight
from p2pdiloco.optim.screening import direction_findings, size_findings
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.lineage import Contributor
from p2pdiloco.protocol.merge_limits import next_norm_limit
from p2pdiloco.protocol.suspicion import Evidence, accusations

_INTRODUCTION = """# Faulty members

Made by `python -m benchmarks.convergence.faulty`: 0.18 M parameters, Muon, sparse, one seed that
was not tuned on. 4 members make 240 steps and 8 make 120. The first members are the faulty ones.
Loss is in held-out nats per byte, and is compared with the group's first row."""


@dataclass(frozen=True, slots=True)
class Fault:
    scale: float = 1.0
    counts: int = 1
    is_noise: bool = False


FAULTS = {
    "noise": Fault(is_noise=True),
    "sign flipped": Fault(scale=-1),
    "scaled by 10": Fault(scale=10),
    "counts x10": Fault(counts=10),
    "counts x1000": Fault(counts=1000),
    "noise x10": Fault(scale=10, is_noise=True),
}


@dataclass(frozen=True, slots=True)
class Case:
    setting: runs.Setting
    faults: tuple[Fault, ...] = ()
    is_defended: bool = False
    has_own_data: bool = False
    """Whether the first member reads another text."""


class FaultyRun(runs.Run):
    """Each round has a random synchronizer. A faulty one merges correctly, and suspects nobody."""

    def __init__(self, case: Case) -> None:
        setting, members = case.setting, range(len(case.setting.step_times))
        texts = [runs.text_of(case.has_own_data and m == 0) for m in members]
        super().__init__(setting, runs.make_learners(setting, runs.first_model(setting), texts))
        self.case, self.rng = case, Random(setting.seed)
        self.evidence = {PeerId(str(m)): Evidence() for m in members}
        self.limits = [0.0] * runs.NUM_FRAGMENTS
        self.num_rounds = 0
        self.named_at: dict[str, int] = {}

    def _round(self, p: int) -> Vector:
        self.num_rounds += 1
        present = [m for m, each in enumerate(self.learners) if each.take_snapshot(p).steps]
        offers = {m: self._offer(p, self.learners[m]) for m in present}
        sent = dict(self._send(p, m, offers[m][1].values) for m in present)
        if self.case.is_defended:
            left_out = self._screen(list(sent), list(sent.values()))
            sent = {part: delta for part, delta in sent.items() if part.peer not in left_out}
            merged = self._bounded_merge(p, list(sent), list(sent.values()))
        else:
            parts = [runs.Contribution(sent[c][:], token_weight(c.tokens, c.steps)) for c in sent]
            merged = self._decode(p, self._merge(p, parts, len(parts)))
        for m in (int(part.peer) for part in sent):
            self.learners[m].errors[p] = error_after(offers[m][0], offers[m][1].values, merged)
        return merged

    def _send(self, p: int, m: int, values: Vector) -> tuple[Contributor, EncodedVector]:
        fault = self.case.faults[m] if m < len(self.case.faults) else Fault()
        if fault.is_noise:
            noise = np.random.default_rng(self.rng.getrandbits(32))
            values = noise.permutation(values) * noise.choice([-1, 1], values.size)
        payload = encode((values * fault.scale).astype(np.float32), "sparse", 0.5)  # cut already
        made = self.learners[m].snapshots[p]
        part = Contributor(PeerId(str(m)), made.tokens * fault.counts, made.steps * fault.counts)
        return part, EncodedVector(payload, values.size, "sparse")

    def _screen(self, parts: Sequence[Contributor], deltas: Sequence[EncodedVector]) -> set[PeerId]:
        """Returns whom this round leaves out. Its own findings come too late for that."""
        named = accusations([each.suspicions for each in self.evidence.values()])
        for peer in named:
            self.named_at.setdefault(peer, self.num_rounds)
        me = self.rng.choice([peer for peer in self.evidence if peer not in named])
        left_out = {*named, *(each.peer for each in self.evidence[me].suspicions)}
        sizes = [size_of(delta) for delta in deltas]
        findings = size_findings(parts, sizes)
        if not self.case.has_own_data:
            findings += direction_findings(parts, sizes, deltas, self.rng)
        for finding in findings:
            if finding.peer != me and int(me) >= len(self.case.faults):
                self.evidence[me].add(finding)
        return left_out

    def _bounded_merge(
        self, p: int, parts: Sequence[Contributor], deltas: Sequence[EncodedVector]
    ) -> Vector:
        pairs = zip(deltas, bounds_of(parts, [size_of(delta) for delta in deltas]), strict=True)
        bounded = [runs.Contribution(delta[:] * b.scale, b.weight) for delta, b in pairs]
        merged = self._decode(p, self._merge(p, bounded, len(bounded)))
        if 0 < self.limits[p] < norm(merged):
            merged *= self.limits[p] / norm(merged)
        self.limits[p] = next_norm_limit(norm(merged), self.limits[p])
        return merged


def cases(seed: int = 7) -> Iterator[tuple[str, str, Case]]:
    """Yields group, name and case. A group's baseline comes first."""
    four = runs.Setting(seed=seed)
    swarms = [("1 of 4", four, 1), ("2 of 8", replace(four, steps=120, step_times=(1,) * 8), 2)]
    honest = {
        "honest, step times 1, 1, 2, 4": Case(replace(four, step_times=(1, 1, 2, 4))),
        "the same, one with other text": Case(
            replace(four, step_times=(1, 1, 2, 4)), has_own_data=True
        ),
        "honest, one 10 times as fast": Case(replace(four, step_times=(1, 10, 10, 10), period=12)),
    }
    for group, case in honest.items():
        yield group, "undefended", case
        yield group, "defended", replace(case, is_defended=True)
    for group, setting, num in swarms:
        yield group, "honest alone", Case(replace(setting, step_times=setting.step_times[num:]))
        for name, fault in FAULTS.items():
            yield group, name, Case(setting, (fault,) * num, is_defended=True)
    for group, setting, num in swarms:
        for name, fault in FAULTS.items():
            yield group, f"{name}, undefended", Case(setting, (fault,) * num)


def report() -> str:
    rows = []
    for group, arms in read_json(RESULTS / "faulty").items():
        first = next(iter(arms.values()))["loss"]
        for name, arm in arms.items():
            named = ", ".join(f"{peer} in round {at}" for peer, at in arm["named"].items())
            change = f"{100 * (arm['loss'] / first - 1):+.1f} %"
            rows.append([group, name, f"{arm['loss']:.3f}", change, named or "nobody"])
    return f"{_INTRODUCTION}\n\n{table(['group', 'run', 'loss', 'change', 'named'], rows)}\n"


def main() -> None:
    argparse.ArgumentParser(
        "python -m benchmarks.convergence.faulty", description=__doc__
    ).parse_args()
    torch.set_num_threads(1)
    stored = read_json(RESULTS / "faulty")
    for group, name, case in cases():
        if name not in stored.setdefault(group, {}):
            run = FaultyRun(case)
            stored[group][name] = {"loss": run.carry_out().loss, "named": run.named_at}
            write_json(RESULTS / "faulty", stored)
            (RESULTS / "faulty.md").write_text(report())
    print(report())


if __name__ == "__main__":
    main()
