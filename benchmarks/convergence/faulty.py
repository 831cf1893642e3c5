"""What faulty members cost in held-out loss, and who is named.

python -m benchmarks.convergence.faulty        10 minutes, one core; stored runs are not repeated

The nodes are those of `benchmarks.harness.virtual_swarm`, with the settings of a new run and real
inner steps. Every run of a group lasts the same virtual time.
"""

import argparse
import copy
import inspect
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from pydoc_data.topics import topics
from random import Random
from typing import Any

import numpy as np
import torch

from benchmarks.harness.faulty_member import FAULTS, Fault
from benchmarks.harness.model_measures import held_out_loss
from benchmarks.harness.reporting import RESULTS, read_json, table, write_json
from benchmarks.harness.unsigned_run import made_up_spec
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.text import ByteTokenizer, Text, TextStream, open_text, split_text
from p2pdiloco.models.presets import build_model
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import DataSpec, ModelSpec, RunSpec, SecuritySpec

MODEL = ModelSpec(
    config={
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": 64,
        "num_hidden_layers": 3,
        "num_attention_heads": 2,
        "intermediate_size": 192,
        "tie_word_embeddings": True,
    }
)
"""A Llama of 0.18 M parameters."""
LENGTH = 64
WINDOWS = 64
"""Held-out windows on which the final model is scored."""

_INTRODUCTION = """# Faulty members

Made by `python -m benchmarks.convergence.faulty`: the daemon's core, handlers and storage,
simulated on a virtual clock, a Llama of 0.18 M parameters, and the defaults of a new run.
Unless the group says otherwise, a step takes 1 s, and a run 150 s, or 100 s with 8 members.

Loss is in held-out nats per byte of the King James Bible, and is compared with the first row of its
group. "Named" lists every member that an honest one ever named, with the second from which all
honest members named it. "Identical" compares their replicas at the end.

Members read the Bible. In the group of four texts, three of them read Python's manual, its source
code, and sums of random numbers."""


@dataclass(frozen=True, slots=True)
class Case:
    """The members f1, f2, ... have the `fault`; h1, h2, ... are honest and have `step_times_s`."""

    step_times_s: tuple[float, ...]
    seconds: int
    is_robust: bool = True
    fault: Fault | None = None
    num_faulty: int = 0
    is_own_data: bool = False
    """Whether the run has `data.source = "own"`, so that directions are not compared."""
    texts: tuple[str, ...] = ()
    """What h1, h2, ... read; see `_texts`. All others read the Bible."""


def cases() -> Iterator[tuple[str, str, Case]]:
    """Yields group, name and case. A group's baseline comes first."""
    three, six = Case((1,) * 3, 150), Case((1,) * 6, 100)
    yield "1 of 4", "honest alone", three
    one = partial(replace, three, num_faulty=1)
    for name, fault in FAULTS.items():
        yield "1 of 4", name, one(fault=fault)
    yield "1 of 4", "false merges from v10 on", one(fault=Fault(lies_from=10))
    yield "1 of 4", "sign flipped, on own data", one(fault=FAULTS["sign flipped"], is_own_data=True)
    yield "2 of 8", "honest alone", six
    for name in ("sign flipped", "false merge"):
        yield "1 of 4", f"{name}, not robust", one(fault=FAULTS[name], is_robust=False)
        yield "2 of 8", name, replace(six, fault=FAULTS[name], num_faulty=2)
    unlike = Case((1, 1, 2, 4), 150, is_own_data=True, texts=("manual", "code", "sums"))
    yield "four texts, and steps of 1, 1, 2, 4 s", "honest", unlike


def spec_of(case: Case, seed: int) -> RunSpec:
    data = DataSpec(source="own" if case.is_own_data else "kjv", sequence_length=LENGTH)
    security = SecuritySpec() if case.is_robust else SecuritySpec(robust=False)
    draft = RunSpec(name="faulty", seed=seed, model=MODEL, data=data)
    return made_up_spec(with_defaults(draft.model_copy(update={"security": security})))


def measure(case: Case, seed: int) -> dict[str, Any]:
    begun, spec = time.process_time(), spec_of(case, seed)
    model, fragments = build_model(spec.model, seed, LENGTH), fragments_of(spec)
    bible = _texts()["bible"]
    texts = {f"h{m}": _texts()[name] for m, name in enumerate(case.texts, 1)}

    def trainer(name: str) -> InnerLoop:
        stream = TextStream(texts.get(name, bible), LENGTH, seed, name)
        return InnerLoop(copy.deepcopy(model), stream, spec.inner, fragments)

    honest = [Member(f"h{m}", trainer(f"h{m}"), s) for m, s in enumerate(case.step_times_s, 1)]
    faulty = [
        Member(f"f{m}", trainer(f"f{m}"), tamper=case.fault.inject)
        for m in range(1, case.num_faulty + 1)
        if case.fault
    ]
    scored, anchors = trainer("scored"), [np.empty(f.size, np.float32) for f in fragments]
    for p, anchor in enumerate(anchors):
        scored.read_fragment(p, anchor)

    async def scenario() -> dict[str, Any]:
        swarm.start(*honest, *faulty)
        outcome = await _watch(swarm, [member.name for member in honest], case.seconds)
        for p, anchor in enumerate(swarm.anchors("h1")):
            scored.overwrite_fragment(p, anchor.copy())
        return outcome

    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as directory:
        swarm = VirtualSwarm(Path(directory), spec, anchors, seed)
        outcome = swarm.play(scenario)
    loss = round(held_out_loss(scored.model, bible, LENGTH, WINDOWS), 4)
    return {"loss": loss, **outcome, "cpu_s": round(time.process_time() - begun)}


@cache
def _texts() -> dict[str, Text]:
    rng = Random(0)
    pairs = ((rng.randrange(1000), rng.randrange(1000)) for _ in range(50_000))
    others = {
        "manual": " ".join(" ".join(topics.values()).split()),
        "code": "".join(map(inspect.getsource, (argparse, inspect, tempfile))),
        "sums": "".join(f"{a}+{b}={a + b};" for a, b in pairs),
    }
    split = {name: split_text(text.encode(), ByteTokenizer()) for name, text in others.items()}
    return {"bible": open_text(DataSpec()), **split}


async def _watch(swarm: VirtualSwarm, honest: list[str], seconds: int) -> dict[str, Any]:
    named_at: dict[str, int | None] = {}
    for now in range(1, seconds + 1):
        await swarm.train(1)
        views = [swarm.flagged_by(name) for name in honest]
        for peer in sorted({*named_at, *(peer for view in views for peer in view)}):
            is_named = all(peer in view for view in views)
            named_at[peer] = (named_at.get(peer) or now) if is_named else None
    await swarm.settle()
    nodes = [swarm.shells[name].node.state for name in honest]
    return {
        "named_at_s": named_at,
        "are_identical": len({swarm.digests(name) for name in honest}) == 1,
        "merges": sum(register.version for register in nodes[0].registers),
        "audits": sum(node.audits.total() for node in nodes),
    }


def report(stored: dict[str, Any]) -> str:
    rows = []
    groups_in_order = [group for group, _, _ in cases()]
    for group, name, _ in sorted(cases(), key=lambda case: groups_in_order.index(case[0])):
        for seed, groups in stored.items():
            if arm := groups.get(group, {}).get(name):
                first = next(iter(groups[group].values()))["loss"]
                named = [
                    f"{p} at {at} s" if at else f"{p} for a while"
                    for p, at in arm["named_at_s"].items()
                ]
                change = f"{100 * (arm['loss'] / first - 1):+.1f} %"
                figures = [f"{arm['loss']:.3f}", change, ", ".join(named) or "nobody"]
                same = "yes" if arm["are_identical"] else "no"
                rows.append([group, name, seed, *figures, arm["merges"], arm["audits"], same])
    columns = ["group", "run", "seed", "loss", "change", "named", "merges", "audits", "identical"]
    return f"{_INTRODUCTION}\n\n{table(columns, rows)}\n"


def main() -> None:
    parser = argparse.ArgumentParser("python -m benchmarks.convergence.faulty", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--groups", nargs="+", help='only these, such as "1 of 4"')
    parser.add_argument("--runs", nargs="+", help='only these and the baselines, such as "noise"')
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    stored = read_json(RESULTS / "faulty")
    for group, name, case in cases():
        if group in (arguments.groups or [group]):
            arms = stored.setdefault(str(arguments.seed), {}).setdefault(group, {})
            if name not in arms and (not arms or name in (arguments.runs or [name])):
                arms[name] = measure(case, arguments.seed)
                print(group, name, arms[name], flush=True)
                settings = {"spec": spec_of(case, arguments.seed), "case": case}
                part = f"{group}, {name}, seed {arguments.seed}"
                write_json(RESULTS / "faulty", stored, settings, part)
    (RESULTS / "faulty.md").write_text(report(stored))


if __name__ == "__main__":
    main()
