"""The tables of `benchmarks.convergence.tasks`, from its stored runs."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import mean
from typing import Any

from benchmarks.harness.reporting import table

STEPS = 300
TUNING_SEED = 0
GOAL = 0.8
ARMS = ("alone", "swarm", "data parallel")

Run = Mapping[str, Any]
Rows = Callable[[Sequence[Run]], Iterator[Sequence[object]]]

_INTRODUCTION = f"""# Text and vision, dense and with experts

Made by `python -m benchmarks.convergence.tasks`. The swarm is four of the daemon's cores, with
handlers and storage, on a virtual clock, with sparse, adaptive and robust merges. It plans for
uplinks of 20 Mbit/s, on which models this small are sent at a density of 1/4.
With `link.mbit_s=0` it measures none, and the density stays at 1/32. Those rows were measured
with rounds that opened one step later than they do now.

Every learner takes {STEPS} steps, with a cosine decay to a tenth. Data parallel joins the four
learners' batches; the learner alone has one of them. All models are 64 wide and have 2 layers. A
mixture has 4 experts, of which a token uses 2.

- Text: a Llama of 0.12 M parameters and a Qwen3-MoE of 0.20 M on the King James Bible, with Muon
  and 4 x 64 bytes a step. The loss is in held-out nats per byte.
- Vision: a ViT over 4 patches on Fashion-MNIST, with Muon and 32 images a step, none seen twice.
  The loss is in nats per image, on 5,000 test images. Chance is an accuracy of 10%.

*Gap closed* is (alone - swarm) / (alone - data parallel), for the swarm's merged model; the goal is
{GOAL:.0%}. Each arm's learning rate was tuned on seed {TUNING_SEED}, which the first table omits.
*Mean of the learners* scores the average of their own weights, with their last unmerged steps.

The runs are short and the models small. The defaults of a new run were chosen with seed
{TUNING_SEED} of these cells. They were revised after the other seeds had been seen: once for text,
and four times for vision."""


def report(stored: Mapping[str, Sequence[Run]]) -> str:
    sections: dict[str, tuple[list[str], Rows]] = {
        "Result": (["cell", "seeds", *ARMS, "gap closed", "by seed", "goal"], _result),
        "The swarm with other settings, at the same learning rate": (
            ["cell", "settings", "seed", "loss", "mean of the learners", "gap closed"],
            _variants,
        ),
        "Longer runs, at the same learning rates": (
            ["cell", "steps", "seed", "settings", *ARMS, "gap closed"],
            _longer,
        ),
        "Tuning": (["cell", "arm", "factor on the default learning rates: loss"], _tuning),
    }
    parts = [_INTRODUCTION]
    for title, (columns, rows_of) in sections.items():
        rows = [
            [cell, *row]
            for cell, runs in sorted(stored.items())
            for row in rows_of([run for run in runs if ("steps" in run) == (rows_of is _longer)])
        ]
        parts += [f"## {title}", table(columns, rows)]
    return "\n\n".join(parts) + "\n"


def gap_closed(alone: float, swarm: float, parallel: float) -> float:
    return (alone - swarm) / (alone - parallel)


def _result(runs: Sequence[Run]) -> Iterator[list[str]]:
    by_seed = {seed: _tuned(runs, seed) for seed in sorted({run["seed"] for run in runs})}
    by_seed = {seed: arms for seed, arms in by_seed.items() if arms and seed != TUNING_SEED}
    if not by_seed:
        return
    by_arm = list(zip(*by_seed.values(), strict=True))
    gap = gap_closed(*(mean(run["loss"] for run in arm) for arm in by_arm))
    gaps = [f"{gap_closed(*(run['loss'] for run in arms)):.0%}" for arms in by_seed.values()]
    seeds, verdict = ", ".join(map(str, by_seed)), "met" if gap >= GOAL else "missed"
    yield [seeds, *map(_score, by_arm), f"{gap:.0%}", ", ".join(gaps), verdict]


def _score(runs: Sequence[Run]) -> str:
    loss = f"{mean(run['loss'] for run in runs):.3f}"
    if "accuracy" not in runs[0]:
        return loss
    return f"{loss} ({mean(run['accuracy'] for run in runs):.1%} right)"


def _variants(runs: Sequence[Run]) -> Iterator[list[object]]:
    for seed in sorted({run["seed"] for run in runs if run["changes"]}):
        if arms := _tuned(runs, seed):
            alone, usual, parallel = arms
            for run in usual, *(run for run in runs if run["changes"] and run["seed"] == seed):
                changes = [f"`{key}={value}`" for key, value in run["changes"].items()]
                changes += [f"rates x {run['factor']:g}"] * (run["factor"] != usual["factor"])
                gap = gap_closed(alone["loss"], run["loss"], parallel["loss"])
                of_mean = f"{run['loss_of_mean']:.3f}" if "loss_of_mean" in run else ""
                settings = " ".join(changes) or "those of a new run"
                yield [settings, seed, f"{run['loss']:.3f}", of_mean, f"{gap:.0%}"]


def _longer(runs: Sequence[Run]) -> Iterator[list[object]]:
    for swarm in (run for run in runs if run["arm"] == "swarm"):
        alike = [r for r in runs if (r["steps"], r["seed"]) == (swarm["steps"], swarm["seed"])]
        by_arm = {run["arm"]: run for run in alike} | {"swarm": swarm}
        if len(by_arm) == len(ARMS):
            arms = [by_arm[arm] for arm in ARMS]
            changes = " ".join(f"`{key}={value}`" for key, value in swarm["changes"].items())
            gap = gap_closed(*(run["loss"] for run in arms))
            scores = [_score([run]) for run in arms]
            yield [swarm["steps"], swarm["seed"], changes or "a new run's", *scores, f"{gap:.0%}"]


def _tuning(runs: Sequence[Run]) -> Iterator[list[str]]:
    for arm in ARMS:
        grid = sorted(_grid(runs, arm).items())
        yield [arm, ", ".join(f"{factor:g}: {loss:.3f}" for factor, loss in grid)]


def _grid(runs: Sequence[Run], arm: str) -> dict[float, float]:
    wanted = {"arm": arm, "seed": TUNING_SEED, "changes": {}}
    return {run["factor"]: run["loss"] for run in runs if wanted.items() <= run.items()}


def _tuned(runs: Sequence[Run], seed: int) -> list[Run]:
    """The run of each arm at its best rate; none unless all three are there."""
    found = []
    for arm in ARMS:
        grid = _grid(runs, arm)
        best = min(grid, key=grid.__getitem__, default=None)
        wanted = {"arm": arm, "seed": seed, "changes": {}, "factor": best}
        found += [run for run in runs if wanted.items() <= run.items()]
    return found if len(found) == len(ARMS) else []
