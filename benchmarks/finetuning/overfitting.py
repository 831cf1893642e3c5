"""Which model of a run that overfits is best, and does large data need fewer epochs?

    python -m benchmarks.finetuning.overfitting FOLDER small --seeds 1 2
    python -m benchmarks.finetuning.overfitting FOLDER large --seeds 1

FOLDER has gsm8k-train.jsonl and gsm8k-test.jsonl (GSM8K, by OpenAI, MIT). In `small`,
SmolLM2-135M-Instruct learns the 300 shortest problems. In `large`, Pythia-14M learns 3,000. Both
are tested on the 64 shortest problems of the test set.

One learner trains with the default settings and epochs, on batches of four, as a swarm of four
does. Each tenth of the run is a point, at which the model and its running average are evaluated.
A second run with the same seed is then planned to end at the model's best point, so that its
learning rate decays in time.
"""

import argparse
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.harness.convergence.whole_run import install
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss
from p2pdiloco.models.memory.fit import Fit, Precision
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.averaging import Position
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.scaling import rate_factor
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.drafts import epochs_for
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.owner.drafting.run_draft import pretrained_draft
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.storage.average_files import Averaged, with_newest
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.storage.scratch import Scratch
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL
from p2pdiloco_daemon.workflows.doctor.comparisons import weights_of

RESULT = RESULTS / "overfitting"
NUM_POINTS = 10
NUM_TEST_ROWS = 64
BATCH_SIZE = 4
PLAIN_TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:\n{{ m.content }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)

Weights = list[Vector]


@dataclass(frozen=True, slots=True)
class Workload:
    model: str
    num_rows: int
    precision: Precision
    chat_template: str | None = None


WORKLOADS = {
    "small": Workload(CHAT_MODEL, 300, "bf16"),
    "large": Workload("EleutherAI/pythia-14m", 3000, "float32", PLAIN_TEMPLATE),
}


class Job:
    """A signed run of a workload, whose files are in `work`."""

    def __init__(self, workload: Workload, folder: Path, seed: int, work: Path) -> None:
        train = _write_shortest(folder / "gsm8k-train.jsonl", workload.num_rows, work)
        test = _write_shortest(folder / "gsm8k-test.jsonl", NUM_TEST_ROWS, work)
        data = DataSpec(source="files", paths=(str(train),), eval_paths=(str(test),))
        if workload.chat_template:
            template = work / "template.jinja"
            template.write_text(workload.chat_template)
            data = data.model_copy(update={"chat_template": str(template)})
        draft = pretrained_draft("sums", workload.model, data, AdapterSpec(), None)
        draft = with_defaults(draft.model_copy(update={"seed": seed}))
        self._directory = work / "peer"
        self._directory.mkdir()
        self._spec = build_run(Inputs(draft, work), self._directory, is_kept=False).spec
        self._fit = Fit(workload.precision, BATCH_SIZE)
        self.num_updates = epochs_for(workload.num_rows) * workload.num_rows // BATCH_SIZE

    def train(self, num_updates: int) -> tuple[list[Weights], list[Weights]]:
        """Returns the model and its average at each point of a run of this length."""
        trainer = self._trainer()
        peak = rate_factor(BATCH_SIZE / self._spec.inner.batch_size, members=1)
        points = {num_updates * (1 + i) // NUM_POINTS for i in range(NUM_POINTS)}
        scratch = Scratch()
        averaged: list[Averaged | None] = [None] * len(trainer.fragments)
        models = []
        averages = []
        for update in range(1, num_updates + 1):
            trainer.steer(peak * decay_at(update - 1, num_updates), BATCH_SIZE)
            trainer.step()
            position = Position(update, str(update))
            newest = averaged[0]
            if update in points or not newest or newest.average.is_due(position):
                weights = weights_of(trainer)
                pairs = zip(averaged, weights, strict=True)
                sampled = [with_newest(old, position, new, scratch) for old, new in pairs]
                averaged = list(sampled)
            if update in points:
                models.append(weights)
                averages.append([each.values for each in sampled])
        return models, averages

    def losses(self, models: Sequence[Weights]) -> list[tuple[ExampleLoss, ...]]:
        """Returns each model's losses on the test rows."""
        task = open_task(self._spec, RunFiles.in_directory(self._directory))
        trainer = self._trainer()
        losses = []
        for weights in models:
            install(trainer, weights)
            score = task.score(trainer.model, thorough=True)
            assert score
            losses.append(score.reported_examples())
        return losses

    def _trainer(self) -> InnerLoop:
        task = open_task(self._spec, RunFiles.in_directory(self._directory))
        model = task.model(self._fit.precision)
        set_weights(model, self._spec, genesis_anchors(self._directory, self._spec))
        trainer = task.trainer(model, "owner", "cpu", self._fit)
        assert isinstance(trainer, InnerLoop)
        return trainer


def measure(job: Job) -> dict[str, Any]:
    """Returns the losses of one long run, and that of a run that ends at its best point."""
    models, averages = job.train(job.num_updates)
    of_models = [mean_loss(each) for each in job.losses(models)]
    of_averages = [mean_loss(each) for each in job.losses(averages)]
    best = of_models.index(min(of_models))
    planned = of_models[best]
    if best < NUM_POINTS - 1:
        shorter, _ = job.train(job.num_updates * (best + 1) // NUM_POINTS)
        planned = mean_loss(*job.losses(shorter[-1:]))
    return {
        "models": [round(each, 4) for each in of_models],
        "averages": [round(each, 4) for each in of_averages],
        "planned": round(planned, 4),
    }


def report(runs: Mapping[str, Mapping[str, Any]]) -> str:
    rows = []
    for name, run in runs.items():
        best = run["models"].index(min(run["models"]))
        losses = (
            run["models"][-1],
            run["models"][best],
            run["averages"][best],
            min(run["averages"]),
            run["planned"],
        )
        rows.append((name, f"{(best + 1) / NUM_POINTS:.0%}", *(f"{each:.3f}" for each in losses)))
    columns = (
        "run",
        "best point",
        "final model",
        "model at the best point",
        "average at that point",
        "best average",
        "run planned to end there",
    )
    return table(columns, rows)


def _write_shortest(path: Path, num_rows: int, work: Path) -> Path:
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    rows.sort(key=lambda row: len(row["question"] + row["answer"]))
    copy = work / path.name
    copy.write_text("".join(json.dumps(row) + "\n" for row in rows[:num_rows]))
    return copy


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    options = parser.parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    workload = WORKLOADS[options.workload]
    for seed in options.seeds:
        with TemporaryDirectory() as work:
            run = measure(Job(workload, options.folder, seed, Path(work)))
        name = f"{options.workload}, seed {seed}"
        runs = dict(sorted((read_json(RESULT) | {name: run}).items()))
        write(RESULT, runs, report(runs), {"workload": workload, "batch": BATCH_SIZE}, name)


if __name__ == "__main__":
    main()
