"""A survey reads each file once, and its sample covers the data from beginning to end."""

import gzip
import json
import zipfile
from itertools import chain, repeat
from pathlib import Path

import pyarrow.csv
import pyarrow.parquet
import pytest

from p2pdiloco.data.formats import excerpts
from p2pdiloco.data.formats.json_rows import JsonRows
from p2pdiloco.data.image_chat.detection import find_pictures
from p2pdiloco.data.reader import read_sources
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.data.sources import as_sample
from p2pdiloco.data.tables import survey as file_sample
from p2pdiloco.data.tables.columns import choose_columns
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_sample, "ROWS_MAX", 200)
    monkeypatch.setattr(excerpts, "EXCERPT_ROWS", 1000)
    monkeypatch.setattr(excerpts, "NUM_WINDOWS", 16)


def survey_of(folder: Path) -> DataSurvey:
    return DataSurvey(DataSpec(source="files", paths=(".",)), folder)


def write(path: Path, rows: list[dict[str, str]]) -> None:
    table = pyarrow.Table.from_pylist(rows)
    match path.name:
        case "a.parquet" | "groups.parquet":
            size = 100 if path.stem == "groups" else None
            pyarrow.parquet.write_table(table, path, row_group_size=size)
        case "a.arrow":
            with pyarrow.ipc.new_stream(str(path), table.schema) as writer:
                writer.write_table(table, 1000)
        case "a.csv" | "lines.csv":
            pyarrow.csv.write_csv(table, path)
        case "a.json":
            path.write_text(json.dumps([{**row, "notes": [{"text": ""}] * 2} for row in rows]))
        case "wrapped.json":
            path.write_text(json.dumps({"version": 1, "data": rows}, indent=1))
        case "a.zip":
            with zipfile.ZipFile(path, "w") as archive:
                archive.writestr("a.json", json.dumps(rows))
        case _:
            lines = "\n".join(map(json.dumps, rows)).encode()
            path.write_bytes(gzip.compress(lines, 1) if path.suffix == ".gz" else lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        *("a.jsonl", "a.jsonl.gz", "a.csv", "lines.csv", "a.json", "wrapped.json", "a.zip"),
        *("a.parquet", "groups.parquet", "a.arrow"),
    ],
)
def test_a_sorted_file_shows_all_its_classes(tmp_path: Path, name: str) -> None:
    text = 'Ticket {}\nHello, caf\u00e9\n"Now", please.' + " It is urgent." * 15
    text = text.replace("\n", " ") if name == "lines.csv" else text
    labels = {text.format(number): "abcde"[number // 3000] for number in range(15_000)}
    write(tmp_path / name, [{"text": key, "team": label} for key, label in labels.items()])
    survey = survey_of(tmp_path)
    rows = survey.table().rows
    assert len(rows) <= 200
    assert {row["team"] for row in rows} == set("abcde")
    assert all(labels[str(row["text"])] == row["team"] for row in rows)
    records = list(read_sources(as_sample(survey.all_sources), survey.data, DataReport()))
    assert len(records) <= 1000
    assert {labels[str(getattr(record, "text", ""))] for _, record in records} == set("abcde")


@pytest.mark.parametrize("name", ["a.jsonl", "lines.csv"])
def test_lines_are_sampled_beyond_what_can_be_parsed(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(excerpts, "PARSED_ROWS_MAX", 1000)
    rows = [{"text": "My card, " * 9, "team": "abc"[number // 2000]} for number in range(6000)]
    write(tmp_path / name, rows)
    assert {row["team"] for row in survey_of(tmp_path).table().rows} == set("abc")


@pytest.mark.parametrize("indent", [None, 1])
def test_nested_objects_are_never_taken_for_rows(tmp_path: Path, indent: int | None) -> None:
    note = {"id": "inner", "text": "The tide turns. " * 20}
    rows = [{"id": "outer", "text": "Notes", "notes": [note] * 40}] * 60
    (tmp_path / "a.json").write_text(json.dumps(rows, indent=indent))
    assert {row["id"] for row in survey_of(tmp_path).table().rows} == {"outer"}


@pytest.mark.parametrize("depth", [900, 100_000])
@pytest.mark.parametrize("form", ["[{0},{1}]", "{0}\n{1}\n"])
def test_a_deep_row_spares_the_sample_before_it(tmp_path: Path, depth: int, form: str) -> None:
    row = {"text": "My card", "team": "cards"}
    (tmp_path / "a.json").write_text(form.format(json.dumps(row), "[" * depth + "]" * depth))
    assert survey_of(tmp_path).with_columns(["team"]).rows == [row]


def test_an_endless_row_is_refused_once_it_is_too_long() -> None:
    parser = JsonRows(Shapes(DataSpec()), DataReport(), "a.json")
    chunks = chain(['[{"text": "'], repeat("a" * 100_000))
    with pytest.raises(UserError, match="a row has more than"):
        list(excerpts.sampled_rows(parser.from_values, chunks, excerpts.Quota(1)))


def test_each_of_many_files_is_sampled(tmp_path: Path) -> None:
    for number in range(150):
        (tmp_path / f"{number}.csv").write_text(f"text,team\nMy card,{number}\n")
    assert len({row["team"] for row in survey_of(tmp_path).table().rows}) == 150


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


def test_rows_that_are_longer_than_a_window_are_sampled(tmp_path: Path) -> None:
    rows = [{"text": "Short."}] * 10 + [{"text": "Long. " * 25_000}] * 10
    (tmp_path / "a.json").write_text(json.dumps(rows))
    assert rows[-1] in survey_of(tmp_path).table().rows
