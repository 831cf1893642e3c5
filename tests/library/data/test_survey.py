"""A survey reads each file once, and its sample covers the data from beginning to end."""

import gzip
import json
from pathlib import Path

import pytest

from p2pdiloco.data import file_sample
from p2pdiloco.data.columns import choose_columns
from p2pdiloco.data.pictures.detection import find_pictures
from p2pdiloco.data.survey import DataSurvey
from p2pdiloco.spec import DataSpec


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_sample, "ROWS_MAX", 200)
    monkeypatch.setattr(file_sample, "EXCERPT_BYTES", 10_000)


def survey_of(folder: Path) -> DataSurvey:
    return DataSurvey(DataSpec(source="files", paths=(".",)), folder)


@pytest.mark.parametrize(
    ("name", "num_rows", "text"),
    [
        ("a.jsonl", 20_000, "Ticket {}"),
        ("a.csv", 20_000, "Ticket {}"),
        ("a.csv", 2000, "Ticket\n{}"),
        ("a.jsonl.gz", 2000, "Ticket {}"),
    ],
)
def test_a_sorted_file_shows_all_its_classes(
    tmp_path: Path, name: str, num_rows: int, text: str
) -> None:
    labels = {text.format(number): "abcde"[5 * number // num_rows] for number in range(num_rows)}
    lines = [json.dumps({"text": key, "team": label}) for key, label in labels.items()]
    if name.endswith("csv"):
        lines = ["text,team", *(f'"{key}",{label}' for key, label in labels.items())]
    content = "\n".join(lines).encode()
    (tmp_path / name).write_bytes(gzip.compress(content) if name.endswith("gz") else content)
    rows = survey_of(tmp_path).table().rows
    assert len(rows) <= 200
    assert {row["team"] for row in rows} == set("abcde")
    assert all(labels[str(row["text"])] == row["team"] for row in rows)


def test_pictures_that_begin_late_are_found(tmp_path: Path) -> None:
    chat = {"messages": [{"role": "user", "content": "?"}, {"role": "assistant", "content": "!"}]}
    rows = [chat] * 5000 + [{**chat, "images": ["a.png"]}] * 200
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert find_pictures(survey_of(tmp_path))


def test_task_and_columns_are_chosen_from_one_reading(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text,label\nMy card,cards\nMy bill,bills\n")
    survey = survey_of(tmp_path)
    assert find_pictures(survey) is None
    (tmp_path / "a.csv").unlink()
    choice = choose_columns(survey, {}, wants_pairs=False, may_lack_header=True)
    assert choice.keys == {"prompt_column": "text", "completion_column": "label"}
