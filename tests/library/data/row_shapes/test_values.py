"""A value is learnt as its author sees it, and what is no text is not learnt in silence."""

import json
import zipfile
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import datasets
import pandas
import pyarrow
import pytest
from openpyxl import Workbook
from openpyxl.utils.datetime import MAC_EPOCH
from pyarrow import ipc, parquet

from p2pdiloco.data.formats import sheet_cells, sheets
from p2pdiloco.data.formats.header import named_rows
from p2pdiloco.data.prompts import read_prompts
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

MOODS = datasets.ClassLabel(names=["sad", "glad"])
SHEET = "xl/worksheets/sheet1.xml"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


class Read:
    """The prompts and answers of a table with the columns text and label, and the remarks."""

    def __init__(self, name: str | None, **keys: Any) -> None:
        source = {"source": "files", "paths": (name,)} if name else {"source": "datasets"}
        columns = {"prompt_column": "text", "completion_column": "label", "labelled": True}
        report = DataReport()
        chats = list(read_records(DataSpec(**source | columns | keys), Path(), report))
        self.prompts = [chat.messages[0]["content"] for chat in chats]
        self.answers = [chat.messages[-1]["content"] for chat in chats]
        self.remarks = "\n".join(report.problems())
        self.report = "\n".join(report.lines())
        self.left_out = report.left_out_line()


def book_of(*rows: list[Any], merged: str = "", **formats: str) -> Workbook:
    book = Workbook()
    for row in rows:
        book.active.append(row)
    for cells in merged.split():
        book.active.merge_cells(cells)
    for cell, code in formats.items():
        book.active[cell].number_format = code
    return book


def saved(book: Workbook, part: str = SHEET, old: str = "", new: str = "") -> str:
    """Saves the workbook with one change to its XML, as another program would write it."""
    book.save("first.xlsx")
    with zipfile.ZipFile("first.xlsx") as first, zipfile.ZipFile("t.xlsx", "w") as second:
        assert old in first.read(part).decode()
        for name in first.namelist():
            text = first.read(name).decode()
            second.writestr(name, text.replace(old, new) if name == part else text)
    return "t.xlsx"


def typed(labels: Any, name: str = "t.parquet") -> str:
    table = pyarrow.table({"text": [f"Q{i}" for i in range(len(labels))], "label": labels})
    if name.endswith(".parquet"):
        parquet.write_table(table, name, row_group_size=2)
    else:
        with ipc.new_file(name, table.schema) as writer:
            writer.write_table(table)
    return name


def dataset_of(labels: list[Any], feature: Any) -> datasets.Dataset:
    features = datasets.Features({"text": datasets.Value("string"), "label": feature})
    return datasets.Dataset.from_dict({"text": ["Q"] * len(labels), "label": labels}, features)


@pytest.mark.parametrize(
    ("value", "code", "shown"),
    [
        (42, "0000", "0042"),
        (0.25, "0%", "25%"),
        (False, "General", "FALSE"),
        (date(2024, 2, 1), "d mmm yyyy", "1 Feb 2024"),
        (date(2024, 2, 1), "mm-dd-yy", "2024-02-01"),  # the short date of the reader's region
        ("a_x000B_b", "@", "a\vb"),
    ],
)
@pytest.mark.parametrize("is_from_mac", [False, True])
def test_a_cell_is_learnt_as_the_sheet_shows_it(
    value: Any, code: str, shown: str, is_from_mac: bool
) -> None:
    book = book_of(["text", "label"], ["Q", value], B2=code)
    book.epoch = MAC_EPOCH if is_from_mac else book.epoch
    read = Read(saved(book))
    assert (read.answers, read.remarks) == ([shown], "")


def test_a_date_in_a_built_in_format_of_east_asia_is_no_number() -> None:
    book = book_of(["text", "label"], ["Q", 45323], B2="0%")
    name = saved(book, "xl/styles.xml", 'numFmtId="9"', 'numFmtId="31"')
    assert Read(name).answers == ["2024-02-01"]


def test_a_format_that_cannot_be_applied_is_refused_if_its_column_is_learnt() -> None:
    name = saved(book_of(["text", "label", "sent"], ["Q", "x", 45323], C2="[$-407]d. mmmm yyyy"))
    assert (Read(name).answers, Read(name).remarks) == (["x"], "")
    with pytest.raises(UserError, match="column sent has a number format that cannot be applied"):
        Read(name, completion_column="sent")


@pytest.mark.parametrize("chunk_bytes", [40, 1 << 18])
def test_a_merged_cell_counts_in_each_of_its_rows(
    chunk_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sheet_cells, "CHUNK_BYTES", chunk_bytes)
    rows = [["Title"], ["label", "text"], [7, "a"], [None, "b"], [None, "c"], ["x", "tall"], []]
    read = Read(saved(book_of(*rows, merged="A1:B1 A3:A4 A6:A7 B6:B7", A3="00")))
    assert (read.prompts, read.answers) == (["a", "b", "tall"], ["07", "07", "x"])


def test_a_heading_across_the_columns_is_not_its_own_answer() -> None:
    read = Read(saved(book_of(["text", "label"], ["Part 1"], ["a", "x"], merged="A2:B2")))
    assert read.answers == ["x"] and "merged cell" in read.remarks


@pytest.mark.parametrize(
    ("header", "merged"),
    [
        ([["Mail", None, "label"], ["subject", "text"]], "A1:B1 C1:C2"),
        ([["Mail", None, "label"], ["subject", "text"]], "A1:B1"),
        ([["Mail", None, "Team"], ["subject", "text", "label"]], "A1:B1"),
        ([["Input", None, "Output"], ["subject", "text", "label", "rank"]], "A1:B1 C1:D1"),
        ([["checked", "text", "label"], ["(initials)"]], "B1:B2 C1:C2"),
        ([["subject", "text", "label"], [None, None, "(one word)"]], "A1:A2 B1:B2"),
        ([["Mail", None, "label"], ["Own"], ["subject", "text"]], "A1:B1 A2:B2 C1:C3"),
    ],
)
def test_a_header_of_several_rows_is_not_learnt(header: list[list[Any]], merged: str) -> None:
    read = Read(saved(book_of(*header, ["s", "a", "x", 1], ["t", "b", "y", 2], merged=merged)))
    assert (read.prompts, read.answers) == (["a", "b"], ["x", "y"])


def test_headings_of_groups_are_not_taken_for_usual_names() -> None:
    rows = [["Input", None, "Output"], ["subject", "body", "team", "rank"], ["s", "a", "x", 1]]
    name = saved(book_of(*rows, merged="A1:B1 C1:D1"))
    with pytest.raises(UserError, match="subject, body, team, rank"):
        Read(name, prompt_column=None, completion_column=None, labelled=False)


def test_a_name_that_is_merged_above_data_does_not_hide_a_row() -> None:
    rows: list[list[Any]] = [["text", None, "label"], ["a", "m", "x"], ["b", "n", "x"]]
    assert Read(saved(book_of(*rows, merged="A1:B1"))).prompts == ["a", "b"]


def test_a_merged_heading_beside_the_names_does_not_make_a_row_the_header() -> None:
    rows = [["text", "label", "Checked by"], ["a", "x", "Anna", "Meier"], ["b", "y", "Bo", "Li"]]
    assert Read(saved(book_of(*rows, merged="C1:D1"))).prompts == ["a", "b"]


def test_a_row_that_may_have_slipped_into_a_column_without_a_name_is_named() -> None:
    Path("t.csv").write_text("text,label,\nWhere is it?,late,\nHello, my card is lost,lost\n")
    assert "if they have slipped" in Read("t.csv").report
    assert "line 3" in Read("t.csv").report
    assert "slipped" not in Read("t.csv", completion_column="unnamed_3").report


def test_a_title_across_the_whole_sheet_does_not_widen_its_rows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sheets, "named_rows", spy := Mock(wraps=named_rows))
    book = book_of(["Tickets"], ["text", "label"], ["a", "x"], merged="A1:B1")
    assert Read(saved(book, SHEET, 'ref="A1:B1"', 'ref="A1:XFD1"')).answers == ["x"]
    assert spy.call_args.args[1].names == ["text", "label"]


@pytest.mark.parametrize("code", ["0", "0%", '_(* #,##0_);_(* (#,##0);_(* "-"??_)', "0;-0;;@"])
def test_a_mark_goes_by_the_stored_number(code: str) -> None:
    rows = [["text", "label", "weight"], ["a", "x", 0], ["b", "y", 0.3], ["c", "z", 1]]
    assert Read(saved(book_of(*rows, C2=code, C3=code, C4=code))).answers == ["y", "z"]


@pytest.mark.parametrize("hiding", ['hidden="1"', 'hidden="true"', 'ht="0" customHeight="1"'])
@pytest.mark.parametrize("number", [2, 3, 200])
def test_hidden_rows_are_left_out(hiding: str, number: int) -> None:
    book = book_of(["text", "label"], *(["a", f"x{i}"] for i in range(2, 201)))
    read = Read(saved(book, SHEET, f'<row r="{number}"', f'<row r="{number}" {hiding}'))
    assert read.answers == [f"x{i}" for i in range(2, 201) if i != number]
    assert f"unhide it to train on it: t.xlsx, sheet Sheet, row {number}" in read.remarks


def test_hidden_columns_are_left_out_unless_they_are_named() -> None:
    book = book_of(["text", "label", "system", "salary"], ["a", "x", "Private.", "900"])
    book.active.column_dimensions.group("B", "D", hidden=True)
    read = Read(saved(book))
    assert (read.prompts, read.answers) == (["a"], ["x"])
    assert "column system; t.xlsx, sheet Sheet, column salary" in read.remarks
    survey = DataSurvey(DataSpec(source="files", paths=("t.xlsx",)), Path())
    assert survey.table().rows == [{"text": "a"}]


@pytest.mark.parametrize(
    ("cell", "old", "new", "cause"),
    [
        ("#N/A", "", "", "an error value"),
        ("=1+1", "", "", "a formula without a result"),
        ("=1+1", "</f>", "</f><v>0</v>", "a formula without a result"),  # as XlsxWriter saves it
    ],
)
def test_errors_and_formulas_without_results_are_named(
    cell: str, old: str, new: str, cause: str
) -> None:
    book = book_of(["text", "label", "more"], ["a", "x", cell], ["b", cell, "m"])
    name = saved(book, SHEET, old, new)
    assert Read(name).answers == ["x"] and "column more" not in Read(name).remarks
    read = Read(name, prompt_column=("text", "more"))
    assert f"skipped: column label holds {cause}" in read.remarks
    assert f"column more holds {cause}" in read.left_out


def test_formulas_without_results_are_named_in_a_column_that_is_not_learnt() -> None:
    book = book_of(["text", "label", "team"], ["a", "x", "=B2"])
    assert "formulas that have no saved result" in Read(saved(book)).left_out


def test_a_formula_counts_as_its_saved_result() -> None:
    book = book_of(["text", "label"], ["a", "=1-1"], B2="0.0")
    book.calculation.fullCalcOnLoad = False
    assert Read(saved(book, SHEET, "</f>", "</f><v>0</v>")).answers == ["0.0"]


def test_an_error_in_the_columns_of_rewards_is_named() -> None:
    name = saved(book_of(["prompt", "answer"], ["a", "#REF!"]))
    list(read_prompts(name, DataSpec(), Path(), report := DataReport()))
    assert "column answer holds an error value" in report.left_out_line()


@pytest.mark.parametrize("name", ["t.parquet", "t.arrow"])
@pytest.mark.parametrize(
    ("labels", "shown"),
    [
        (pyarrow.array([0.1, 2.0], pyarrow.float32()), ["0.1", "2.0"]),
        (pyarrow.array([[0.1]], pyarrow.list_(pyarrow.float32())), ["[0.1]"]),
        ([0.0, None, float("nan"), 12.0], ["0.0", "12.0"]),
        ([5.0, 4.0, 3.8], ["5.0", "4.0", "3.8"]),
        (pyarrow.array(["b", "a", "b"]).dictionary_encode(), ["b", "a", "b"]),
        ([Decimal("0.00000000"), Decimal("1.50000000")], ["0.00000000", "1.50000000"]),
        ([date(2024, 2, 1)], ["2024-02-01"]),
        ([datetime(2024, 2, 1)], ["2024-02-01"]),
        ([datetime(2024, 2, 1, hour) for hour in (0, 9)], ["2024-02-01", "2024-02-01 09:00:00"]),
        ([["a"], []], ['["a"]', "[]"]),
        ([b"text"], ["text"]),
    ],
)
def test_a_typed_value_is_learnt_as_it_is_printed(labels: Any, shown: list[str], name: str) -> None:
    assert Read(typed(labels, name)).answers == shown


def test_all_shards_spell_a_value_alike() -> None:
    for name, labels in {"a": [1.0, None, 2.0], "b": [1.0, 2.5]}.items():
        typed(labels, f"{name}.parquet")
    assert Read("*.parquet").answers == ["1.0", "2.0", "1.0", "2.5"]


def test_a_period_is_not_learnt_as_a_number_in_silence() -> None:
    pandas.DataFrame({"text": ["Q"], "label": [pandas.Period("2024-01")]}).to_parquet("t.parquet")
    with pytest.raises(UserError, match=r"cannot be applied, period\[M\]"):
        Read("t.parquet")


def test_a_number_in_json_keeps_its_zeros() -> None:
    numbers = ["19.90", "3.10", "2.0", "7", "0.5"]
    Path("t.jsonl").write_text("".join(f'{{"text": "Q", "label": {n}}}\n' for n in numbers))
    assert Read("t.jsonl").answers == numbers


@pytest.mark.parametrize(
    ("labels", "feature", "shown"),
    [
        ([1, 0], MOODS, ["glad", "sad"]),
        ([[0, 1], []], datasets.List(MOODS), ['["sad", "glad"]', "[]"]),
        ([{"mood": 1}], {"mood": MOODS}, ['{"mood": "glad"}']),
    ],
)
def test_classes_are_learnt_by_name(labels: list[Any], feature: Any, shown: list[str]) -> None:
    dataset_of(labels, feature).to_parquet("t.parquet")
    dataset_of(labels, feature).save_to_disk("saved")
    for name in ("t.parquet", "saved"):
        assert Read(name, class_names=True).answers == shown


def test_a_slice_of_a_dataset_has_the_names_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", Path("cache").absolute())
    dataset_of([1, 0, 0], MOODS).to_parquet("set/train.parquet")
    assert Read(None, dataset="set", split="train[:2]", class_names=True).answers == ["glad", "sad"]


def test_a_spec_without_the_key_keeps_the_numbers_and_is_told_of_the_names() -> None:
    dataset_of([1, 0, -1], MOODS).to_parquet("t.parquet")
    read = Read("t.parquet")
    assert read.answers == ["1", "0"]
    assert "data.class_names" in read.left_out and "column label has no class" in read.remarks


def test_pictures_and_other_bytes_are_refused_as_text() -> None:
    Path("a.png").touch()
    dataset_of([{"path": "a.png", "bytes": None}], datasets.Image()).to_parquet("pictures.parquet")
    for name in ("pictures.parquet", typed([b"\x89PNG"])):
        with pytest.raises(UserError, match="column label holds a picture or other binary data"):
            Read(name)


@pytest.mark.parametrize("value", ["inf", "b'\\x89PNG'", "cats/001.JPG"])
def test_a_text_that_may_be_meant_is_learnt_as_it_is_written(value: str) -> None:
    Path("t.jsonl").write_text(json.dumps({"text": "Q", "label": value}))
    assert Read("t.jsonl").answers == [value]


@pytest.mark.parametrize("value", ["None", "NA", "N/A", "#1", "#tag", "nanny", {"date": None}])
def test_a_usual_label_gets_no_warning(value: Any) -> None:
    Path("t.jsonl").write_text(json.dumps({"text": "Q", "label": value, "unused": "nan"}))
    assert Read("t.jsonl").remarks == ""
