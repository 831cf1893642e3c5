"""A swarm on a real model is judged against the best tries of one machine."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from benchmarks.finetuning.worth import ladder_of, report
from benchmarks.finetuning.worth_daemons import uplink_mbit_s
from p2pdiloco.spec import AdapterSpec, RunSpec


def alone(steps: int, loss: float) -> dict[str, Any]:
    return {"time_in_steps": steps, "loss": loss, "rate": 1e-3, "beta1": 0.9, "commit": "abc"}


def swarm(loss: float, time_share: float) -> dict[str, Any]:
    facts = {"merges": 9, "commit": "abc", "workload": {"steps": 100}}
    return {"loss": loss, "time_share": time_share, **facts}


TRIES = {"a": alone(100, 0.9), "b": alone(100, 0.8), "c": alone(200, 0.7), "d": alone(400, 0.6)}


def test_the_best_try_of_each_rung_counts() -> None:
    assert ladder_of(TRIES | {"swarm": swarm(0.5, 1.0)}) == {100: 0.8, 200: 0.7, 400: 0.6}


def test_the_speed_up_counts_the_time_to_the_final_model() -> None:
    assert "| swarm | **1.60** |" in report({"job": TRIES | {"swarm": swarm(0.7, 1.25)}})


def test_a_loss_beyond_the_ladder_is_marked() -> None:
    assert "**0.50** (extrapolated)" in report({"job": TRIES | {"swarm": swarm(0.9, 1.0)}})


def test_a_swarm_is_reported_before_there_is_a_ladder() -> None:
    assert "| swarm |  | 0.7000 |" in report({"job": {"swarm": swarm(0.7, 1.0)}})


def test_real_uplinks_carry_the_same_bits_for_each_value_and_step() -> None:
    sized = SimpleNamespace(
        genesis=SimpleNamespace(num_parameters=2_100_000), adapter=AdapterSpec()
    )
    assert uplink_mbit_s(cast(RunSpec, sized), step_s=4.0) == pytest.approx(20 / 10 / 4)
