"""Work that a member did alone is exported only after a check, or with a word that it had none."""

import json
from pathlib import Path

import pytest
from saved_runs import SavedRun

from p2pdiloco.protocol.unchecked_work import UncheckedWork
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import HISTORY_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import EvaluationHistory
from p2pdiloco_daemon.storage.files import write_json
from p2pdiloco_daemon.storage.local_runs import run_of
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.workflows.export.unchecked_work import SoloWork, solo_work_in

NUM_MERGES = 5


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SavedRun:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    return SavedRun.named("chats")


def remember(directory: Path, peer: str = "anna", num_merges_before: int = 2) -> Path:
    work = UncheckedWork(peer, "Anna", num_merges_before, epoch=0)
    (directory / "node.json").write_text(json.dumps({"core": {"unchecked": {"invite": work}}}))
    return directory


def evaluate(directory: Path, loss: float, num_merges: int = NUM_MERGES) -> None:
    newest = EvaluatedModel(versions=(num_merges,), digests=("0",), tokens=1, loss=loss)
    write_json(directory / HISTORY_FILE, EvaluationHistory(newest=newest, base=HeldOutScore(2.0)))


def work_in(directory: Path) -> SoloWork | None:
    local = run_of(directory)
    return solo_work_in(local.peers[0], local, is_best=False)


def test_work_that_is_clearly_worse_than_the_base_is_not_exported(
    run: SavedRun, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    evaluate(remember(run.bootstrap_peer(NUM_MERGES)), loss=2.3)
    assert main(["export", str(tmp_path / "out")]) == 2
    assert "Anna did alone has failed its check" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(("num_merges", "is_checked"), [(NUM_MERGES, True), (3, False)])
def test_only_the_loss_of_this_very_model_checks_the_work(
    run: SavedRun, num_merges: int, is_checked: bool
) -> None:
    directory = remember(run.bootstrap_peer(NUM_MERGES))
    evaluate(directory, loss=2.1, num_merges=num_merges)
    work = work_in(directory)
    assert work and not work.failure and (work.caveat is None) == is_checked


def test_a_model_from_before_the_work_has_none_of_it(run: SavedRun) -> None:
    assert work_in(remember(run.bootstrap_peer(NUM_MERGES), num_merges_before=NUM_MERGES)) is None


def test_a_node_on_this_machine_adds_what_it_could_not_check_but_not_its_own_work(
    run: SavedRun,
) -> None:
    directory, node = run.bootstrap_peer(NUM_MERGES), run.node(NUM_MERGES)
    remember(directory, peer=Identity.load_or_create(node / IDENTITY_FILE).peer_id)
    assert work_in(directory) is None
    remember(node)
    assert work_in(directory)
