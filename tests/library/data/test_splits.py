"""Data that is named like a test split is left out, or is trained on with a warning."""

import json
from pathlib import Path
from typing import Any

import pytest

from p2pdiloco.data.formats import json_rows
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tokenizing.validation import Validation
from p2pdiloco.files.splits import EVALUATION_SPLITS
from p2pdiloco.spec import DataSpec

UNUSUAL_SPLITS = ("holdout", "held_out", "testing", "evaluation", "Test", "val_data", "devSet")
ROW = {"question": "Q", "answer": "A"}


def read(folder: Path, content: object, **keys: Any) -> tuple[int, DataReport]:
    """Returns the number of records in a JSON file, and the report."""
    (folder / "a.json").write_text(json.dumps(content))
    data = DataSpec(source="files", paths=("a.json",), **keys)
    report = DataReport()
    return len(list(read_records(data, folder, report))), report


@pytest.mark.parametrize("split", EVALUATION_SPLITS)
def test_a_key_of_a_usual_split_is_left_out(tmp_path: Path, split: str) -> None:
    num_records, report = read(tmp_path, {"train": [ROW] * 2, split: [ROW] * 3})
    assert num_records == 2
    assert report.skipped['not part of data.split "train"'].count == 3
    assert not report.warnings


@pytest.mark.parametrize("rules", ["0.6", "0.7"])
@pytest.mark.parametrize("whole_max", [10, 10_000], ids=["streamed", "whole"])
@pytest.mark.parametrize("split", UNUSUAL_SPLITS)
def test_a_key_of_an_unusual_split_is_still_read_and_gets_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, split: str, whole_max: int, rules: str
) -> None:
    monkeypatch.setattr(json_rows, "WHOLE_CHARACTERS_MAX", whole_max)
    num_records, report = read(tmp_path, {"train": [ROW] * 2, split: [ROW] * 3}, rules=rules)
    assert num_records == 5
    [warning] = report.warnings
    assert warning.startswith(f"key {split} is named like test data, but its rows are trained on")


@pytest.mark.parametrize("split", ["test", "holdout"])
def test_nested_questions_of_a_test_split_get_a_warning(tmp_path: Path, split: str) -> None:
    part = {"context": "A story.", "qas": [ROW, ROW]}
    num_records, report = read(tmp_path, {"train": part, split: part}, rules="0.7")
    assert num_records == 4
    [warning] = report.warnings
    assert warning.startswith(f"key {split} is named like test data")


@pytest.mark.parametrize("split", [*EVALUATION_SPLITS, *UNUSUAL_SPLITS])
def test_a_cell_that_names_a_test_split_gets_a_warning(tmp_path: Path, split: str) -> None:
    _, report = read(tmp_path, [ROW | {"split": "train"}, ROW | {"split": split}])
    [(warning, note)] = report.warnings.items()
    assert warning.startswith("column split may say what not to learn")
    assert note.count == 1


@pytest.mark.parametrize("key", ["data", "latest", "interval"])
def test_a_key_that_names_no_split_gets_no_warning(tmp_path: Path, key: str) -> None:
    assert not read(tmp_path, {key: [ROW]})[1].warnings


def test_a_split_that_is_asked_for_gets_no_warning(tmp_path: Path) -> None:
    num_records, report = read(tmp_path, {"train": [ROW], "holdout": [ROW] * 3}, split="holdout")
    assert num_records == 3
    assert not report.warnings


def test_a_file_for_validation_gives_its_holdout_without_a_warning(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps({"train": [ROW], "holdout": [ROW] * 3}))
    data = DataSpec(source="files", paths=("b.json",), eval_paths=("a.json",))
    validation = Validation(data, tmp_path)
    report = DataReport()
    assert len(list(validation._records(report))) == 3
    assert not report.warnings
