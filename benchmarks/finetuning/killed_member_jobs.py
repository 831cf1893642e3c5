"""The models, data and seeds of `benchmarks.finetuning.killed_member`."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from benchmarks.convergence.own_data import BASE
from benchmarks.convergence.own_data_cells import EPOCHS, File
from benchmarks.convergence.own_data_rows import Rows, write_base
from benchmarks.finetuning.banking import Question
from benchmarks.finetuning.real_clock_job import Workload
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL

SMALL_FILE = File("mixed", 600)
"""With so many rows, a swarm merges each fragment at least 25 times. The number was chosen on
seed 0, by the merges and without a look at the scores."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """What all arms learn, and the name under which their figures are stored."""

    model: str
    workload: Workload
    seeds: range
    result: str


def _small(folder: Path) -> Job:
    """The Llama of `own_data` learns twenty intents from 600 questions, and is tested on 800."""
    rows = Rows(folder)
    if not (BASE / "model.safetensors").exists():
        write_base(rows.of_base, BASE)
    train = [Question(*row) for row in rows.to_train(SMALL_FILE)]
    test = [Question(*row) for row in rows.to_test(SMALL_FILE)]
    return Job(
        model=str(BASE),
        workload=Workload(train, test, EPOCHS),
        seeds=range(1, 9),
        result="killed_member_small",
    )


def _pretrained(folder: Path) -> Job:
    """SmolLM2-135M-Instruct learns ten intents from 340 questions, and is tested on 400."""
    workload = Workload.read(folder, is_tiny=False)
    return Job(model=CHAT_MODEL, workload=workload, seeds=range(3), result="killed_member")


JOBS: dict[str, Callable[[Path], Job]] = {"small": _small, "135m": _pretrained}
