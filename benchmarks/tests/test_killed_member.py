"""The benchmark of accuracy under failures has real failures, and compares equal work."""

from dataclasses import replace
from pathlib import Path

import pytest
from tiny_checkpoint import write_checkpoint

from benchmarks.finetuning.banking import Question
from benchmarks.finetuning.killed_member import ARMS, Figures, flaws, measure, report
from benchmarks.finetuning.real_clock_job import Workload


def run_of(arm: str, seed: int, right: int) -> Figures:
    tokens = {"tokens_trained": 110, "tokens_merged": 100, "tokens_lost_to_kills": 10}
    kills = 2 * [{"merged_after": 5}]
    course = {"kills": kills, "have_one_model": True, "merges": 25, "simulated_s": 9}
    return {"arm": arm, "seed": seed, "right": right, "tested": 400, "loss": 0.1} | tokens | course


def test_the_cost_of_kills_is_paired_on_the_seeds_that_both_swarms_have() -> None:
    runs = [run_of("unharmed", seed, right) for seed, right in enumerate([380, 300, 100])]
    runs += [run_of("killed", 0, 378), run_of("killed", 1, 294)]
    text = report({str(index): run for index, run in enumerate(runs)})
    assert "**-1.00 points**, with a 95 % interval of -7.35 to +5.35" in text


@pytest.mark.parametrize(
    "change",
    [
        {"kills": []},
        {"kills": [{"merged_after": 5}, {"merged_after": 0}]},
        {"tokens_lost_to_kills": 0},
        {"have_one_model": False},
    ],
)
def test_a_run_without_real_failures_and_returns_is_flawed(change: Figures) -> None:
    run = run_of("killed", 0, 376)
    assert not flaws(run)
    assert len(flaws(run | change)) == 1


@pytest.mark.exhaustive
def test_a_killed_member_loses_work_and_comes_back(tmp_path: Path) -> None:
    questions = [Question(f"Where is card {n}?", ("lost", "sent")[n % 2]) for n in range(200)]
    workload = Workload(questions[:180], questions[180:], epochs=3)
    model = str(write_checkpoint(tmp_path / "base"))
    conditions = replace(ARMS["killed"], dead_s=30.0)
    spec, run = measure(workload, model, conditions, 0, tmp_path)
    assert not flaws(run)
    assert run["tokens_merged"] == pytest.approx(spec.end_tokens, rel=0.1)
