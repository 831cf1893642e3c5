"""The work on data grows with its size alone, and data past a limit is refused at once."""

import json
import os
from pathlib import Path
from unittest.mock import patch

import pytest

from p2pdiloco.data import column_names, paths
from p2pdiloco.data.limits import COLUMNS_MAX
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec


def write_table(path: Path, num_columns: int, num_rows: int) -> None:
    names = ["question", "answer", *(f"c{index}" for index in range(num_columns - 2))]
    rows = [[f"Q{row}", f"A{row}", *["7"] * (num_columns - 2)] for row in range(num_rows)]
    if path.suffix == ".csv":
        lines = [",".join(row) for row in (names, *rows)]
    else:
        lines = [json.dumps(dict(zip(names, row, strict=True))) for row in rows]
    path.write_text("\n".join(lines))


def num_records(folder: Path) -> int:
    data = DataSpec(source="files", paths=(str(folder),))
    return len(list(read_records(data, folder, DataReport())))


def write_files(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text("text")


def found(pattern: str, folder: Path) -> list[Path]:
    return paths.find_files([pattern], folder, DataReport(), sifts=True)


def test_the_names_of_the_widest_table_are_judged_once(tmp_path: Path) -> None:
    write_table(tmp_path / "wide.csv", COLUMNS_MAX, num_rows=3)
    column_names.is_media.cache_clear()
    assert num_records(tmp_path) == 3
    assert column_names.is_media.cache_info().misses <= COLUMNS_MAX


@pytest.mark.parametrize("name", ["wide.csv", "wide.jsonl"])
def test_a_table_with_too_many_columns_is_refused(name: str, tmp_path: Path) -> None:
    write_table(tmp_path / "narrow.csv", 2, num_rows=2)
    write_table(tmp_path / name, COLUMNS_MAX + 1, num_rows=2)
    with pytest.raises(UserError, match=rf"{name}, line \d: a row has 5,001 columns"):
        num_records(tmp_path)


def test_a_wide_object_beside_the_data_is_skipped(tmp_path: Path) -> None:
    write_table(tmp_path / "narrow.csv", 2, num_rows=2)
    (tmp_path / "words.json").write_text(json.dumps({f"w{i}": i for i in range(COLUMNS_MAX + 1)}))
    assert num_records(tmp_path) == 2


def test_a_folder_is_listed_once_and_its_files_are_not_resolved(tmp_path: Path) -> None:
    write_files(tmp_path, *(f"data/{index}.txt" for index in range(50)))
    with (
        patch("os.scandir", wraps=os.scandir) as scandir,
        patch("os.path.realpath", wraps=os.path.realpath) as realpath,
    ):
        assert len(found("data", tmp_path)) == 50
    assert scandir.call_count == 1
    assert realpath.call_count < 10


@pytest.mark.parametrize("pattern", [".", "**/*.txt"])
def test_too_many_files_are_refused_before_they_are_looked_at(
    pattern: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "FILES_MAX", 3)
    write_files(tmp_path, "a/1.txt", "a/2.txt", "b/1.txt", "b/2.txt")
    with (
        patch.object(paths, "_why_unusable", return_value=None) as look,
        pytest.raises(UserError, match="than 3 f"),
    ):
        found(pattern, tmp_path)
    assert look.call_count <= 1  # One match shows in which folder a pattern begins.


def test_even_a_sample_is_refused_past_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = DataSpec(source="files", paths=(str(tmp_path),))
    write_table(tmp_path / "wide.csv", COLUMNS_MAX + 1, num_rows=2)
    with pytest.raises(UserError, match="5,001 columns"):
        DataSurvey(data, tmp_path).table()
    monkeypatch.setattr(paths, "FILES_MAX", 0)
    with pytest.raises(UserError, match="more than 0 files"):
        DataSurvey(data, tmp_path).table()


def test_pictures_and_what_is_not_searched_do_not_count_as_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "FILES_MAX", 2)
    write_files(tmp_path, "1.txt", "2.txt", "1.jpg", "2.PNG", "out/1.txt", ".cache/1.txt")
    (tmp_path / ".gitignore").write_text("out/")
    assert len(found(".", tmp_path)) == 4
