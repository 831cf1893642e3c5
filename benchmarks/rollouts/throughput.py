"""What a rollout engine on one core brings: against transformers, and with drafts against without.

    python -m benchmarks.rollouts.throughput ARGUMENTS

    tiny 1 8           the 1.02M preset, 1 and 8 trajectories at once
    CHECKPOINT_DIR 1   a pretrained checkpoint in Hugging Face format

The workload is `workload.py`'s; there are some epochs over the same tasks, as in RL, and from
the second on the drafter knows earlier answers. Sampling is at temperature 1.

All variants of a load run in turns, some rounds, each in an order of its own, since machines become
faster and slower meanwhile. The figures are generated tokens per second of process time on one
thread. The engine's variants must produce the same tokens, all at once or one trajectory at a time:
that is checked. What transformers has draws its own tokens. `generate` computes each turn's history
anew; "without reuse" is the engine with that handicap. Continuous batching keeps prefixes.
"""

import random
import sys
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from statistics import harmonic_mean

import torch

from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.rollouts.policies import pretrained, trained
from benchmarks.rollouts.variants import (
    Outcome,
    Variant,
    with_continuous_batching,
    with_engine,
    with_generate,
)
from benchmarks.rollouts.workload import Policy
from p2pdiloco_daemon.status.view import JsonObject

OUTPUT = RESULTS / "rollout"
BASE = "engine without drafts"
COST = "cost of 4 drafts each"


def main(source: str, loads: Sequence[int]) -> None:
    torch.set_num_threads(1)
    policy = trained() if source == "tiny" else pretrained(Path(source))
    for load in loads:
        compare(policy, load)


def compare(policy: Policy, load: int) -> None:
    """Measures all variants at a load, and writes the report anew."""
    variants: dict[str, Variant] = {
        "transformers generate": with_generate,
        "transformers continuous batching": with_continuous_batching,
        "engine without drafts or reuse": partial(with_engine, drafter=None, reuse=False),
        BASE: partial(with_engine, drafter=None),
        "engine, drafts that pay": with_engine,
    }
    if load > 1:
        alone = partial(with_engine, drafter=None, at_once=1)
        variants["engine without drafts, one at a time"] = alone
    keep(policy, load, measured(policy, load, variants))


def measured(policy: Policy, load: int, variants: dict[str, Variant]) -> dict[str, list[Outcome]]:
    """The outcomes of each variant; the engine's must agree about the tokens."""
    outcomes: dict[str, list[Outcome]] = {name: [] for name in variants}
    rng = random.Random(0)
    for _ in range(policy.workload.rounds):
        for name in rng.sample(list(variants), len(variants)):
            outcomes[name].append(variants[name](policy, load))
            print(policy.name, load, name, round(outcomes[name][-1].rate, 1), file=sys.stderr)
    digests = {o.digest for name, runs in outcomes.items() for o in runs if "engine" in name}
    assert len(digests) == 1, "the engine's variants disagree about tokens"
    return outcomes


def keep(policy: Policy, load: int, outcomes: dict[str, list[Outcome]]) -> None:
    """Adds the load to what earlier runs found, and writes the report anew."""
    result = read_json(OUTPUT)
    result.setdefault(policy.name, {})[str(load)] = {
        "machine": machine(),
        "workload": asdict(policy.workload),
        "variants": {
            name: [{"tokens_per_s": o.rate, "tokens": o.num_tokens, **o.detail} for o in runs]
            for name, runs in outcomes.items()
        },
    }
    write(OUTPUT, result, report(result), {"workload": policy.workload}, f"{policy.name}, {load}")


def report(result: JsonObject) -> str:
    rows: list[list[object]] = []
    for name, loads in result.items():
        for load, measured in sorted(loads.items(), key=lambda item: int(item[0])):
            rates = {
                variant: harmonic_mean(run["tokens_per_s"] for run in runs)
                for variant, runs in measured["variants"].items()
            }
            work = measured["workload"]
            shape = f"{work['epochs']} x {work['turns']} turns of {work['turn_tokens']}"
            for variant, rate in rates.items():
                runs = measured["variants"][variant]
                steps = runs[-1].get("tokens per step", "")
                told = [f"{rate:.1f}", f"{rate / rates[BASE]:.2f}", steps, runs[-1].get(COST, "")]
                rows.append([name, load, shape, variant, len(runs), *told])
    columns = ["model", "at once", "at most", "variant"]
    columns += ["runs", "tokens/s", "ratio", "per step", COST]
    head = (
        "Rollout throughput on one thread: generated tokens per second of process time over all"
        " runs, at temperature 1, some epochs over the same tasks. The ratio is to the"
        f" {BASE}, with the same tokens. `per step` counts the tokens of a step; the last column"
        " says how much longer a step takes that tries 4 drafts for each sequence."
    )
    return f"{head}\n\n{table(columns, rows)}"


if __name__ == "__main__":
    main(sys.argv[1], [int(load) for load in sys.argv[2:]])
