"""One run of `benchmarks.finetuning.forgetting`, in which one learner trains in this process."""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path

from transformers import PreTrainedModel

from benchmarks.convergence.worth_runs import with_settings
from benchmarks.finetuning.banking import Question
from benchmarks.finetuning.real_clock_job import Workload
from benchmarks.finetuning.update_cost import whole_updates
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.drafting.run_draft import pretrained_draft
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL

PRECISION: Precision = "bf16"
MIX_FILE = Path(__file__).with_name("forgetting_mix.jsonl")
"""General chats to train on. None of them is among those that measure forgetting."""


@dataclass(frozen=True, slots=True)
class Arm:
    """A job of `real_clock`, and how it differs from the defaults."""

    job: str
    epochs: int | None = None
    rate_factor: float = 1.0
    mixed_share: float = 0.0
    """The general chats that are added, as a share of the job's rows."""


def prepare(arm: Arm, workload: Workload, seed: int, folder: Path) -> Task:
    """Builds the run that `p2pdiloco new` drafts for this arm."""
    general = [Question(*json.loads(line).values()) for line in MIX_FILE.read_text().splitlines()]
    mixed = islice(cycle(general), round(arm.mixed_share * len(workload.train)))
    data = DataSpec(
        source="files",
        paths=(_written(folder / "train.jsonl", [*workload.train, *mixed]),),
        eval_paths=(_written(folder / "held-out.jsonl", workload.test),),
    )
    draft = pretrained_draft("forgetting", CHAT_MODEL, data, AdapterSpec(), None)
    settings = {
        "end.epochs": float(arm.epochs or workload.epochs),
        "inner.learning_rate": arm.rate_factor * draft.inner.learning_rate,
    }
    resolved = with_settings(draft.model_dump(exclude_unset=True) | {"seed": seed}, settings)
    directory = folder / "peer"
    directory.mkdir()
    spec = build_run(Inputs(resolved, Path()), directory, is_kept=False).spec
    return open_task(spec, RunFiles.in_directory(directory))


def train(task: Task, model: PreTrainedModel) -> None:
    """Trains until the run's end, with its batch and the decay of its rate."""
    spec = task.spec
    assert spec.end_tokens
    trainer = task.trainer(model, "owner", "cpu", whole_updates(spec, PRECISION))
    tokens = 0
    while tokens < spec.end_tokens:
        trainer.steer(decay_at(tokens, spec.end_tokens), spec.inner.batch_steps)
        tokens += trainer.step().tokens


def _written(path: Path, questions: Iterable[Question]) -> str:
    path.write_text("".join(json.dumps(each.chat()) + "\n" for each in questions))
    return str(path)
