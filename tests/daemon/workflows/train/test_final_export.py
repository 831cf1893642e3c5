"""`train` saves its model before the evaluation, and ends with the chosen one in a free folder."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from saved_runs import SavedRun

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_result import RunResult
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel
from p2pdiloco_daemon.status.whole_run import SavedModel
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE
from p2pdiloco_daemon.storage.files import write_json
from p2pdiloco_daemon.workflows.export.launch import Written
from p2pdiloco_daemon.workflows.train import export as train_export
from p2pdiloco_daemon.workflows.train import model_folder
from p2pdiloco_daemon.workflows.train.export import FinalExport
from p2pdiloco_daemon.workflows.train.model_folder import ExportNote

CARD = "---\ntags:\n- p2pdiloco\n---\n"
SCORE = EvaluatedModel(versions=(5,), digests=("0",), tokens=500, loss=1.5)
UNSCORED = RunResult(anchors=[np.ones(1, np.float32)], end=(0, 5), end_tokens=500)
FINAL = replace(UNSCORED, evaluated=SCORE, base_loss=2.0)
EARLIER = replace(FINAL, anchors=[np.zeros(1, np.float32)], is_earlier=True)
EXTENDED = replace(FINAL, anchors=[np.full(1, 2, np.float32)], end=(0, 9), end_tokens=900)


@dataclass
class Owner:
    """An owner's machine, on which a model's export is its one weight and its loss as text."""

    directory: Path
    out: Path
    shown: SavedModel | None = None
    """What the page says of the model."""
    with_all_members: RunResult | None = None
    writes: list[str] = field(default_factory=list)
    failures: list[Exception] = field(default_factory=list)

    async def write(self, result: RunResult, folder: Path, gguf: str | None = None) -> Written:
        if self.failures:
            raise self.failures.pop()
        await asyncio.to_thread(folder.mkdir, exist_ok=True)
        (folder / "weights").write_text(f"{result.anchors[0][0]:g}")
        self.writes.append(folder.name)
        return await self.write_card(result, folder)

    async def write_card(self, result: RunResult, folder: Path) -> Written:
        (folder / "README.md").write_text(f"{CARD}{result.evaluated and result.evaluated.loss}")
        return Written()

    def train(
        self, early: RunResult, final: RunResult | None, meanwhile: Callable[[], object] = int
    ) -> int | None:
        """Goes through the end of `train`, which is stopped if there is no `final` result."""
        export = FinalExport(
            file=self.out.with_name("a.toml"), directory=self.directory, out=self.out
        )
        export.require_place()
        evaluating = Mock(result=AsyncMock(side_effect=[early, final]))
        evaluating.conclusion.until_evaluating = AsyncMock(side_effect=[True, False])
        evaluating.result_with_all_members = AsyncMock(return_value=self.with_all_members)
        evaluating.workload.why_no_result = AsyncMock(return_value=None)
        asyncio.run(export.write_early(evaluating))
        meanwhile()
        if final:
            asyncio.run(export.write(evaluating))
        self.shown = evaluating.conclusion.saved_model
        return export.exit_code

    def models(self) -> dict[str, tuple[str, str]]:
        """Returns the weight and the card's loss in each folder."""
        return {
            path.parent.name: (
                path.read_text(),
                path.with_name("README.md").read_text()[len(CARD) :],
            )
            for path in self.out.parent.glob("out*/weights")
        }


@pytest.fixture
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Owner:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    owner = Owner(SavedRun.named("chats").bootstrap_peer(5), tmp_path / "out")
    monkeypatch.setattr(train_export, "Writer", lambda *_: owner)
    monkeypatch.setattr(train_export, "free_host_bytes", lambda: 10**12)
    return owner


def test_the_model_is_saved_before_its_evaluation_and_only_once(owner: Owner) -> None:
    assert owner.train(UNSCORED, None) is None
    assert owner.models() == {"out": ("1", "None")}
    assert owner.shown == SavedModel(folder=str(owner.out))
    assert owner.train(UNSCORED, FINAL) == 0
    assert owner.models() == {"out": ("1", "1.5")} and owner.writes == ["out"]


@pytest.mark.parametrize(("chosen", "weight"), [(EARLIER, "0"), (EXTENDED, "2")])
def test_another_choice_replaces_the_unevaluated_model(
    owner: Owner, chosen: RunResult, weight: str
) -> None:
    assert owner.train(UNSCORED, chosen) == 0
    assert owner.models() == {"out": (weight, "1.5")}


def test_the_owner_gets_both_models_if_a_member_has_left_with_her_data(owner: Owner) -> None:
    owner.with_all_members = replace(UNSCORED, anchors=EARLIER.anchors)
    assert owner.train(UNSCORED, FINAL) == 0
    assert owner.train(FINAL, FINAL) == 0
    assert owner.models() == {"out": ("1", "1.5"), "out-with-all-members": ("0", "None")}


def test_a_folder_whose_card_the_user_has_changed_is_left_alone(owner: Owner) -> None:
    owner.train(UNSCORED, EARLIER, meanwhile=lambda: os.utime(owner.out / "README.md", (1, 1)))
    assert owner.models() == {"out": ("1", "None"), "out-2": ("0", "1.5")}


def test_a_delivered_model_is_neither_written_again_nor_overwritten(
    owner: Owner, capsys: pytest.CaptureFixture[str]
) -> None:
    owner.train(UNSCORED, FINAL)
    assert owner.train(FINAL, FINAL) == 0
    assert owner.shown == SavedModel(folder=str(owner.out))
    assert f"had ended before, and its model is in {owner.out}" in capsys.readouterr().out
    owner.train(EXTENDED, EXTENDED)
    assert owner.models() == {"out": ("1", "1.5"), "out-2": ("2", "1.5")}
    assert owner.writes == ["out", "out-2"]


def test_another_runs_model_is_not_overwritten(
    owner: Owner, capsys: pytest.CaptureFixture[str]
) -> None:
    asyncio.run(owner.write(EXTENDED, owner.out))
    owner.train(UNSCORED, FINAL)
    assert f"so this one will be in {owner.out}-2" in capsys.readouterr().out
    assert owner.models() == {"out": ("2", "1.5"), "out-2": ("1", "1.5")}


def test_a_full_home_disk_does_not_hold_back_the_export(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_folder, "write_json", Mock(side_effect=StoreError("it is full")))
    assert owner.train(UNSCORED, EARLIER) == 0
    assert owner.models() == {"out": ("0", "1.5")}


@pytest.mark.parametrize(("num_failures", "exit_code"), [(1, 0), (2, 1)])
def test_a_failed_export_is_tried_again_after_the_evaluation(
    owner: Owner, num_failures: int, exit_code: int, capsys: pytest.CaptureFixture[str]
) -> None:
    owner.failures = [UserError("it was killed")] * num_failures
    assert owner.train(UNSCORED, FINAL) == exit_code
    assert ("not exported, but kept" in capsys.readouterr().out) == bool(exit_code)


def test_a_machine_without_spare_memory_exports_after_the_evaluation(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(train_export, "free_host_bytes", lambda: 0)
    owner.train(UNSCORED, None)
    assert not owner.models()
    assert owner.train(UNSCORED, FINAL) == 0


def test_work_that_a_member_did_alone_is_not_exported_if_it_fails_its_check(
    owner: Owner, capsys: pytest.CaptureFixture[str]
) -> None:
    harmed = replace(FINAL, unchecked=("Anna",), base_loss=1.0)
    assert owner.train(replace(UNSCORED, unchecked=("Anna",)), harmed) == 1
    assert "Anna did alone has failed its check" in capsys.readouterr().out
    assert not owner.models()


def test_train_ends_with_the_word_that_the_work_is_unchecked(
    owner: Owner, capsys: pytest.CaptureFixture[str]
) -> None:
    unchecked = replace(UNSCORED, unchecked=("Anna",))
    assert owner.train(unchecked, unchecked) == 0
    assert "Anna did alone is in the model unchecked" in capsys.readouterr().err


def test_what_a_killed_export_has_left_is_not_taken_for_the_model(owner: Owner) -> None:
    owner.out.mkdir()
    killed = (
        "import os, pathlib, sys\n"
        "from p2pdiloco_daemon.storage.files import unfinished_export\n"
        "with unfinished_export(pathlib.Path(sys.argv[1])):\n"
        "    os._exit(9)\n"
    )
    assert subprocess.run([sys.executable, "-c", killed, owner.out], check=False).returncode == 9
    assert any(owner.out.iterdir())
    note = ExportNote(path=str(owner.out), merges=(0, 5), tokens=500, is_done=False)
    write_json(owner.directory / EXPORTED_FILE, note)
    assert owner.train(UNSCORED, FINAL) == 0
    assert owner.models() == {"out": ("1", "1.5")}


def test_a_gguf_file_from_before_the_model_is_not_taken_for_its_own(tmp_path: Path) -> None:
    for age, name in enumerate(("a-gguf", "a", "a-gguf-2")):
        card = tmp_path / name / "README.md"
        card.parent.mkdir()
        card.write_text(CARD)
        os.utime(card, (age, age))
    assert model_folder.place_after(tmp_path / "a", "gguf") == tmp_path / "a-gguf-2"
