"""Tunes `SFTTrainer` for `benchmarks.finetuning.real_clock`, on the test rows of seed 0."""

import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from transformers import AutoTokenizer

from benchmarks.finetuning.real_clock_job import SftArm, Workload
from benchmarks.finetuning.real_clock_score import score
from benchmarks.finetuning.trl_setting import GROUPED, Candidates, TrlSetting
from benchmarks.finetuning.trl_steps import Row, TrlSteps
from benchmarks.harness.reporting import machine, table
from p2pdiloco.spec import AdapterSpec
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL

CHOSEN = {
    "answers": (2e-3, TrlSetting(2, "sdpa", GROUPED)),
    "intents": (3e-3, TrlSetting(16, "eager", GROUPED)),
}
"""The rate and the setting of each job. docs/measurements.md says how they were chosen."""

CANDIDATES = {"answers": Candidates((2, 1, 4)), "intents": Candidates((8, 4, 16))}
SCREENED_ROWS = {"answers": 8, "intents": 48}


def tune(
    job: str,
    workload: Workload,
    precision: str,
    tried: Sequence[tuple[float, int]],
    stored: Mapping[str, Any],
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the name and the figures of each part that is not stored yet: a screening of attention
    and padding, and then a whole run for each rate and batch."""
    name = f"{job}, screening"
    screening = stored.get(name)
    if screening is None:
        screening = _screen(job, workload, precision)
        yield name, screening
    fastest = TrlSetting(**screening["fastest"])
    for rate, batch_size in tried:
        name = f"{job}, rate {rate:g}, batch {batch_size}"
        if name in stored:
            continue
        arm = SftArm(precision, rate, replace(fastest, batch_size=batch_size))
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
            figures = asdict(arm) | arm.run(workload, 0, (), Path(work)) | machine()
            yield name, figures | score(Path(work, "model"), workload.test)


def tuning_report(stored: Mapping[str, Any]) -> str:
    runs = [
        (name, f"{run['cpu_s']:.0f} s", run.get("loss", ""), f"{run['right'] / run['tested']:.2%}")
        for name, run in sorted(stored.items())
        if "rate" in run
    ]
    screenings = [
        table((name, "ms per example, 3 layers"), part["ms_per_example"].items())
        for name, part in sorted(stored.items())
        if "fastest" in part
    ]
    return "\n\n".join([table(("run", "CPU time", "loss", "exact answers"), runs), *screenings])


def _screen(job: str, workload: Workload, precision: str) -> dict[str, Any]:
    tokenizer = AutoTokenizer.from_pretrained(CHAT_MODEL)
    questions = random.Random(0).sample(workload.train, SCREENED_ROWS[job])
    rows = [Row(each.chat(), sum(map(len, each.tokens(tokenizer)))) for each in questions]
    costs = TrlSteps(CHAT_MODEL, AdapterSpec(), precision).screen(CANDIDATES[job], rows)
    return {
        "fastest": asdict(next(iter(costs))),
        "ms_per_example": {str(setting): round(1000 * s) for setting, s in costs.items()},
    }
