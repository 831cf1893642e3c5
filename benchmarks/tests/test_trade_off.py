"""The tuning, the failures and the report of the benchmark of Factored Gossip's trade-off."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks.convergence import trade_off
from benchmarks.convergence.trade_off import (
    ARMS,
    CONDITIONS,
    DILOCO_AXES,
    DILOCO_START,
    FACTORED,
    FAILING_PERCENT,
    measured,
    tuned,
)
from benchmarks.convergence.trade_off_report import DILOCO, name_of, report
from benchmarks.convergence.trade_off_runs import spec_of, train


def figures(loss: float) -> dict[str, Any]:
    return {"utilization": 0.5, "disagreement": 1.0, "loss": loss, "rounds": 7}


@pytest.mark.parametrize("best", [0, 2, 4])
def test_the_tuning_follows_each_axis_to_its_lowest_loss(best: int) -> None:
    axes = [[{key: value} for value in range(5)] for key in "ab"]
    found = tuned({"a": 2, "b": 2}, axes, lambda keys: abs(keys["a"] - best) + abs(keys["b"] - 1))
    assert found == {"a": best, "b": 1}


def test_every_setting_that_the_tuning_may_choose_is_a_valid_run() -> None:
    assert tuned(DILOCO_START, DILOCO_AXES, lambda _: 1.0) == DILOCO_START
    for axis in DILOCO_AXES:
        for keys in axis:
            assert spec_of(DILOCO_START | keys, CONDITIONS, 0).sync.strategy == "diloco"


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        DILOCO_START | {"sync.inner_steps": 4},
        pytest.param(FACTORED["0%"], marks=pytest.mark.exhaustive),
    ],
    ids=["diloco", "factored"],
)
def test_lost_payloads_cost_learning_or_agreement(keys: dict[str, Any]) -> None:
    short = replace(CONDITIONS, seconds=4, uplink_mbit_s=10.0)
    spec = spec_of(keys, short, 0)
    whole = train(spec, short)
    failing = train(spec, replace(short, failing_share=0.3))
    if spec.sync.strategy == "diloco":
        # A round goes on without a lost contribution, and a lost merge is fetched again.
        assert 0 < failing["rounds"] <= whole["rounds"]
        assert failing["loss"] > whole["loss"]
        assert failing["disagreement"] == whole["disagreement"] == 0
    else:
        assert failing["rounds"] == whole["rounds"]
        assert failing["disagreement"] > whole["disagreement"] > 0


@pytest.mark.slow
def test_a_stored_run_is_not_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    losses = iter([2.0, 3.0])
    monkeypatch.setattr(trade_off, "train", lambda *_: figures(next(losses)))
    output = tmp_path / "trade_off"
    name = name_of("2%", 0)
    found = [measured(output, name, FACTORED["2%"], CONDITIONS, seed) for seed in (1, 1, 2)]
    assert found == [2.0, 2.0, 3.0]
    assert output.with_suffix(".svg").exists()


def test_the_report_pairs_losses_by_seed_and_names_what_is_missing() -> None:
    stored = {
        name_of("2%", 0): {"1": figures(2.0), "2": figures(3.0)},
        name_of("2%", 30): {"2": figures(3.5)},
        name_of(DILOCO, 30): {"1": figures(9.0), "2": figures(3.75)},
    }
    text = report(stored, ARMS, FAILING_PERCENT)
    assert "| 2% | 2 | 7 | 50.0% | 1.00 | 3.500 | -0.250 | +0.500 |" in text
    assert "| 10% | not measured |" in text
