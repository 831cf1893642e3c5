"""The jobs of `benchmarks.finetuning.real_clock`, and the arm of `SFTTrainer`."""

import json
import os
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from benchmarks.finetuning import banking, sft_script
from benchmarks.finetuning.banking import Question
from benchmarks.finetuning.trl_setting import TrlSetting
from benchmarks.harness.reporting import REPOSITORY
from p2pdiloco.recipes.drafts import FINE_TUNING_EPOCHS
from p2pdiloco.spec import AdapterSpec
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL

JOBS = ("answers", "intents")
TRAIN_PROBLEMS = 160
TEST_PROBLEMS = 64
TINY_PROBLEMS = 8
NUM_CATEGORIES, TRAIN_STRIDE = 10, 4
TINY_ROWS = 24
TIMEOUT_S = 3600.0


@dataclass(frozen=True, slots=True)
class Workload:
    """The questions to learn, and those to be tested on."""

    train: list[Question]
    test: list[Question]
    epochs: int
    columns: tuple[str, ...] = Question._fields

    @classmethod
    def read(cls, folder: Path, *, is_tiny: bool) -> Workload:
        train = banking.read_questions(folder / banking.TRAIN_FILE, NUM_CATEGORIES)[::TRAIN_STRIDE]
        test = banking.read_questions(folder / banking.TEST_FILE, NUM_CATEGORIES)
        assert banking.categories_of(train) == banking.categories_of(test)
        if is_tiny:
            return cls(train[:: len(train) // TINY_ROWS], test[:: len(test) // TINY_ROWS], 1)
        return cls(train, test, FINE_TUNING_EPOCHS)

    def facts(self) -> dict[str, object]:
        return {"model": CHAT_MODEL, "rows": len(self.train), "epochs": self.epochs}


def read_job(name: str, folder: Path, *, is_tiny: bool) -> Workload:
    """Returns one of `JOBS`."""
    if name == "intents":
        return Workload.read(folder, is_tiny=is_tiny)

    def problems(part: str, count: int) -> list[Question]:
        with (folder / f"gsm8k-{part}.jsonl").open() as file:
            rows = map(json.loads, islice(file, TINY_PROBLEMS if is_tiny else count))
            return [Question(row["question"], row["answer"]) for row in rows]

    train = problems("train", TRAIN_PROBLEMS)
    test = problems("test", TEST_PROBLEMS)
    return Workload(train, test, epochs=1, columns=("question", "answer"))


@dataclass(frozen=True, slots=True)
class SftArm:
    """`SFTTrainer` in a process of its own, with the adapter that p2pdiloco has by default."""

    precision: str
    rate: float
    setting: TrlSetting

    def run(
        self, workload: Workload, seed: int, cores: Sequence[int], work: Path
    ) -> dict[str, Any]:
        """Saves a model as `work`/model, and returns the times.

        It has a thread on each of the cores, or one thread anywhere if none is named.
        """
        data, model, adapter = work / "chats.json", work / "model", AdapterSpec()
        data.write_text(json.dumps([each.chat() for each in workload.train]))
        job = sft_script.Job(
            model=CHAT_MODEL,
            data=str(data),
            output=str(model),
            epochs=workload.epochs,
            rank=adapter.rank,
            alpha=adapter.alpha,
            precision=self.precision,
            rate=self.rate,
            setting=self.setting,
            seed=seed,
        )
        command = [*(pinned_to(*cores) if cores else ()), *job.command()]
        env = os.environ | {"OMP_NUM_THREADS": str(len(cores) or 1)}
        log = work / "sft.log"
        began_at = time.monotonic()
        with log.open("wb") as file:
            ended = subprocess.run(
                command, stdout=file, stderr=file, cwd=REPOSITORY, env=env, timeout=TIMEOUT_S
            )
        if ended.returncode:
            raise RuntimeError(f"SFTTrainer has failed:\n{log.read_text()}")
        times = json.loads((model / sft_script.TIMES_FILE).read_text())
        cpu_s = round(times.pop("cpu_s"), 1)
        return phases(began_at, **times) | {"cpu_s": cpu_s}


def pinned_to(*cores: int) -> tuple[str, ...]:
    """Returns the words that confine a command, and all that it starts, to these cores."""
    return ("taskset", "--cpu-list", ",".join(map(str, cores)))


def phases(
    began_at: float, first_step_at: float, last_step_at: float, saved_at: float
) -> dict[str, Any]:
    """Returns the time from the command to the saved model, and its three parts."""
    return {
        "total_s": round(saved_at - began_at, 1),
        "before_s": round(first_step_at - began_at, 1),
        "training_s": round(last_step_at - first_step_at, 1),
        "after_s": round(saved_at - last_step_at, 1),
    }
