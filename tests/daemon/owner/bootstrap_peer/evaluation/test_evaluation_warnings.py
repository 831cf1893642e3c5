"""The owner hears before the start where early stopping or the best model cannot work."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pdiloco_daemon.owner.bootstrap_peer import messages as module
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.messages import evaluation_warnings
from p2pdiloco_daemon.owner.preflight.forecast import WorkForecast, keep_work_forecast
from tests.daemon.owner.bootstrap_peer.test_app import FOLLOWED, options_of, with_flags


def train_for(run_s: float, directory: Path, patience: int | None) -> BootstrapPeerOptions:
    """Returns the options of a `train` whose full sample takes about 13 s."""
    options = with_flags(
        replace(options_of(FOLLOWED, directory), learner=Mock()), patience=patience
    )
    work = replace(WorkForecast.of_loading(0.0).alone, steps_s=run_s, standard_sample_s=13.0)
    keep_work_forecast(directory, WorkForecast(alone=work, together=work))
    return options


@pytest.mark.parametrize(("run_s", "patience"), [(120, None), (120, 2), (540, 3), (2000, 5)])
def test_a_run_with_time_for_its_patience_has_no_warning(
    tmp_path: Path, run_s: float, patience: int | None
) -> None:
    assert evaluation_warnings(train_for(run_s, tmp_path, patience), None, None) == []


@pytest.mark.parametrize(
    ("run_s", "patience", "words"),
    [
        (15, None, "end before its first evaluation, so it keeps no earlier best model"),
        (15, 2, "so --patience has no effect"),
        (120, 8, "--patience 8 is unlikely to stop this run, which has time for about 5 "),
        (2000, 25, "--patience 25 cannot stop this run"),
    ],
)
def test_a_run_that_is_too_short_is_warned_of(
    tmp_path: Path, run_s: float, patience: int | None, words: str
) -> None:
    [warning] = evaluation_warnings(train_for(run_s, tmp_path, patience), None, None)
    assert warning.startswith("warning: ") and words in warning


def test_patience_in_a_short_run_needs_a_learner_on_the_owners_machine(tmp_path: Path) -> None:
    options = replace(train_for(300, tmp_path, patience=2), learner=None)
    [warning] = evaluation_warnings(options, None, None)
    assert warning.endswith("train here too, with `p2pdiloco train`")


def test_a_peer_that_cannot_evaluate_says_why_unless_the_owner_chose_that(tmp_path: Path) -> None:
    options = train_for(2000, tmp_path, patience=None)
    assert evaluation_warnings(options, "own data", None) == [
        "warning: no best model is kept: own data"
    ]
    assert evaluation_warnings(with_flags(options, no_evaluate=True), "--no-evaluate", None) == []
    [warning] = evaluation_warnings(with_flags(options, patience=2), "own data", None)
    assert warning.startswith("warning: --patience has no effect") and "own data" in warning


def test_a_lack_of_memory_matters_only_without_the_owners_learner(tmp_path: Path) -> None:
    options = train_for(2000, tmp_path, patience=2)
    assert evaluation_warnings(options, None, "the model needs 20 GB") == []
    [warning] = evaluation_warnings(replace(options, learner=None), None, "the model needs 20 GB")
    assert "unless this machine trains too" in warning


def test_patience_without_held_out_data_is_warned_of(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "is_all_trained", lambda _: True)
    [warning] = evaluation_warnings(train_for(2000, tmp_path, patience=2), None, None)
    assert warning.startswith("warning: --patience cannot notice overfitting")
