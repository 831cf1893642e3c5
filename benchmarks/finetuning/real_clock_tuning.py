"""Tunes `SFTTrainer` for `benchmarks.finetuning.real_clock`, on the test rows of seed 0."""

import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from transformers import AutoTokenizer

from benchmarks.finetuning.real_clock_job import SftArm, Workload
from benchmarks.finetuning.trl_setting import Candidates, TrlSetting
from benchmarks.finetuning.trl_steps import Row, TrlSteps
from benchmarks.harness.reporting import machine
from p2pdiloco.spec import AdapterSpec
from p2pdiloco_daemon.cli.demo import CHAT_MODEL

SCREENING, TUNING = "screening", "tuning"
"""The first words of the names of its parts."""
CANDIDATES = Candidates(batch_sizes=(8, 4, 16))
SCREENED_ROWS = 48
ACCURACY_MARGIN = 0.01


def tune(
    workload: Workload,
    precision: str,
    tried: Sequence[tuple[float, int]],
    stored: Mapping[str, Any],
    core: int,
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the name and the figures of each part that is not stored yet: a screening of attention
    and padding, and then a whole run for each rate and batch."""
    screening = stored.get(SCREENING)
    if screening is None:
        screening = _screen(workload, precision)
        yield SCREENING, screening
    for rate, batch_size in tried:
        name = f"{TUNING}, rate {rate:g}, batch {batch_size}"
        if name in stored:
            continue
        arm = screened_arm(screening, precision, rate, batch_size)
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
            figures = asdict(arm) | arm.run(workload, 0, core, Path(work)) | machine()
            yield name, figures | workload.score(Path(work, "model"))


def screened_arm(
    screening: Mapping[str, Any], precision: str, rate: float, batch_size: int
) -> SftArm:
    """Returns the arm with the attention and the padding that were screened as the fastest."""
    fastest = TrlSetting(**screening["fastest"])
    return SftArm(precision, rate, replace(fastest, batch_size=batch_size))


def tuning_runs_in(stored: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [each for name, each in stored.items() if name.startswith(TUNING)]


def chosen_run(tuning_runs: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns the run with the least CPU time among those within a point of the best accuracy."""
    most_right = max(each["right"] for each in tuning_runs)
    good = [
        run for run in tuning_runs if most_right - run["right"] <= ACCURACY_MARGIN * run["tested"]
    ]
    return min(good, key=lambda each: each["cpu_s"])


def _screen(workload: Workload, precision: str) -> dict[str, Any]:
    tokenizer = AutoTokenizer.from_pretrained(CHAT_MODEL)
    questions = random.Random(0).sample(workload.train, SCREENED_ROWS)
    rows = [Row(each.chat(), sum(map(len, each.tokens(tokenizer)))) for each in questions]
    costs = TrlSteps(CHAT_MODEL, AdapterSpec(), precision).screen(CANDIDATES, rows)
    return {
        "fastest": asdict(next(iter(costs))),
        "ms_per_example": {str(setting): round(1000 * s) for setting, s in costs.items()},
    }
