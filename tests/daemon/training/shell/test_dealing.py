"""Whole nodes on the virtual clock read each example of an epoch once, nearly."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.harness.convergence.dealt_epochs import CASES, Case, times_read
from benchmarks.harness.drifting_trainer import drifting_swarm
from p2pdiloco.spec import InnerSpec
from p2pdiloco.spec.files import deck_of
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

SHORT = Case((1, 1, 1), step_s=0.25, num_rows=2000)


def test_an_epoch_shows_each_example_once_where_own_orders_miss_a_quarter(tmp_path: Path) -> None:
    assert times_read(tmp_path / "dealt", SHORT)[1] > 0.95
    assert times_read(tmp_path / "own", SHORT, is_dealt=False)[0] > 0.25


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CASES)
def test_so_it_does_with_unequal_speeds_churn_and_many_shards(tmp_path: Path, name: str) -> None:
    assert times_read(tmp_path, CASES[name])[CASES[name].epochs] > 0.92


@pytest.mark.exhaustive
def test_a_member_that_says_all_is_read_costs_no_more_than_own_orders(tmp_path: Path) -> None:
    def lie(shell: NodeShell) -> None:
        assert shell.node.dealer
        shell.node.dealer.resume([0, 2**40])

    assert times_read(tmp_path, replace(SHORT, tamper=lie))[0] < 0.5


def test_only_runs_with_epochs_are_dealt_whatever_their_schedule(tmp_path: Path) -> None:
    def is_dealt(schedule: str, epoch_tokens: int | None) -> bool:
        inner = InnerSpec.model_validate({"schedule": schedule})
        return bool(
            deck_of(drifting_swarm(tmp_path, epoch_tokens=epoch_tokens, inner=inner).spec, "")
        )

    assert is_dealt("linear", 1000) and is_dealt("constant", 1000)
    assert not is_dealt("linear", None) and not is_dealt("constant", None)
