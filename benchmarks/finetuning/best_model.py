"""Do long chats get the right model exported, and does `--patience` spare a run that improves?

    python -m benchmarks.finetuning.best_model

A model of one layer learns chats of 3,000 tokens, each of which repeats its own few words of a
common vocabulary. A run that improves sees each chat once, and one that overfits repeats two.

One learner trains, without a swarm. The shards, the losses, the samples' sizes and the decisions
come from the product's code. Each run is judged as if it took five minutes or an hour on a GPU, and
by the rule of 0.6.0: means on the standard sample, with fixed margins. It trains to its end even if
patience would have stopped it, so that both decisions can be counted.
"""

import argparse
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.harness.finetuning.long_chats import CHAT_TOKENS, write_workload
from benchmarks.harness.reporting import RESULTS, machine, table, write
from p2pdiloco.learn.early_stopping import (
    evaluations_since,
    is_clearly_better,
    is_contender,
    may_have_improved,
)
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.planning.evaluation import FORWARD_SHARE, HeldOutSize, curve_share, result_share
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.training.learner.messages import HeldOutScore

NUM_POINTS = 8
STEPS_PER_POINT = 8
LEARNING_RATE = 0.02
PATIENCE = 2
NUM_CHATS = {"overfits": 2, "improves": NUM_POINTS * STEPS_PER_POINT}
NUM_SEEDS = {"overfits": 5, "improves": 20}
FIRST_SEED = 100
"""The rule was revised after a measurement on the seeds from 0, so those are not used."""
GPU_TOKENS_PER_S = 1000
"""The assumed speed of training, from which the samples' sizes follow."""
RUNS_S = {"paired, 5 minutes": 300.0, "paired, an hour": 3600.0}

Curve = Sequence[tuple[ExampleLoss, ...]]
"""The losses of all held-out chats at each point."""


def train(folder: Path, seed: int) -> tuple[Curve, HeldOutSize]:
    """Trains on the workload in `folder`, and evaluates all held-out chats at each point."""
    draft = {
        "name": "words",
        "task": "chat",
        "seed": seed,
        "model": {"checkpoint": str(folder / "base")},
        "data": {
            "source": "files",
            "paths": (str(folder / "chats.jsonl"),),
            "eval_paths": (str(folder / "other.jsonl"),),
            "sequence_length": 4096,
        },
        "inner": {"batch_size": 1, "learning_rate": LEARNING_RATE, "warmup_steps": 0},
    }
    directory = folder / "peer"
    directory.mkdir()
    spec = build_run(Inputs(RunSpec.model_validate(draft), folder), directory, is_kept=True).spec
    task = open_task(spec, RunFiles.in_directory(directory))
    model = task.model()
    set_weights(model, spec, genesis_anchors(directory, spec))
    trainer = task.trainer(model, "owner", "cpu", Fit("float32", 1))
    curve = []
    for _ in range(NUM_POINTS):
        for _ in range(STEPS_PER_POINT):
            trainer.step()
        score = task.score(model, thorough=True)
        assert score
        curve.append(score.reported_examples())
    return curve, task.held_out_size()


def judge(curve: Curve, on_curve: int, on_result: int, is_paired: bool) -> dict[str, Any]:
    """Decides as the bootstrap peer does, with samples of these many chats."""

    def score(point: int, count: int) -> HeldOutScore:
        examples = curve[point][:count]
        paired = examples if is_paired else ()
        return HeldOutScore(mean_loss(examples), num_examples=count, examples=paired)

    best = 0
    conclusive = []
    is_stopped = False
    last = len(curve) - 1
    for point in range(1, last):
        if score(point, on_curve).loss < score(best, on_curve).loss:
            best = point
        if not may_have_improved(score(best, on_curve), score(point, on_curve), best + 1):
            conclusive.append(point)
        is_stopped |= evaluations_since(best, conclusive, len(curve)) >= PATIENCE
    if not is_contender(score(best, on_curve), score(last, on_curve)):
        best = last
    exports_earlier = is_clearly_better(score(best, on_result), score(last, on_result), last)
    exported = curve[best if exports_earlier else last]
    return {
        "chats": f"{on_curve}, {on_result}",
        "is_stopped": is_stopped,
        "exports_earlier": exports_earlier,
        "excess_loss": round(mean_loss(exported) - min(map(mean_loss, curve)), 4),
    }


def measure(kind: str, seed: int) -> dict[str, Any]:
    """Trains one run, and returns its verdicts by the name of their case."""
    with TemporaryDirectory() as folder:
        write_workload(Path(folder), NUM_CHATS[kind], seed)
        curve, size = train(Path(folder), seed)
    print(kind, seed, flush=True)
    if kind == "overfits":  # Halfway, the loss has risen by about a nat or less.
        halfway = by_each_rule(curve[: NUM_POINTS // 2], size)
        return {kind: by_each_rule(curve, size), "overfits, ended halfway": halfway}
    return {kind: by_each_rule(curve, size)}


def by_each_rule(curve: Curve, size: HeldOutSize) -> dict[str, Any]:
    rules = {"0.6.0": judge(curve, size.num_standard, size.num_standard, is_paired=False)}
    sample_s = FORWARD_SHARE * size.num_standard * CHAT_TOKENS / GPU_TOKENS_PER_S
    for name, run_s in RUNS_S.items():
        on_curve = size.count(curve_share(run_s, sample_s, size))
        on_result = size.count(result_share(run_s, sample_s, size))
        rules[name] = judge(curve, on_curve, on_result, is_paired=True)
    losses = [round(mean_loss(each), 4) for each in curve]
    return {"losses": losses, "rules": rules}


def report(runs: Mapping[str, Sequence[Mapping[str, Any]]]) -> str:
    rows = []
    for kind, seeds in runs.items():
        for rule in seeds[0]["rules"]:
            verdicts = [each["rules"][rule] for each in seeds]
            stopped = sum(each["is_stopped"] for each in verdicts)
            earlier = sum(each["exports_earlier"] for each in verdicts)
            excess = max(each["excess_loss"] for each in verdicts)
            chats = verdicts[0]["chats"]
            rows.append((kind, len(seeds), rule, chats, stopped, earlier, f"{excess:.3f}"))
    columns = (
        "run",
        "seeds",
        "rule",
        "chats in curve, result",
        "stopped",
        "earlier model exported",
        "export's loss above the lowest, at worst",
    )
    return table(columns, rows)


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    argparse.ArgumentParser(description=__doc__, formatter_class=formatter).parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    runs: dict[str, list[dict[str, Any]]] = {}
    for kind, num_seeds in NUM_SEEDS.items():
        for seed in range(FIRST_SEED, FIRST_SEED + num_seeds):
            for case, verdicts in measure(kind, seed).items():
                runs.setdefault(case, []).append(verdicts)
    settings = {"seeds": NUM_SEEDS, "first_seed": FIRST_SEED, "patience": PATIENCE}
    write(RESULTS / "best_model", {**runs, **machine()}, report(runs), settings)


if __name__ == "__main__":
    main()
