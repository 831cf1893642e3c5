"""A table of inputs and labels teaches the labels, or its owner is asked."""

import csv
import gzip
import io
import json
import shlex
from collections.abc import Callable
from datetime import date
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from openpyxl import Workbook
from pyarrow import parquet

from p2pdiloco.data.losses import unlearnt_labels
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport, Document
from p2pdiloco.errors import UserError
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.cli.drafting import columns
from p2pdiloco_daemon.cli.main import build_parser, main
from p2pdiloco_daemon.cli.train_spec import spec_file_for

Table = dict[str, list[Any]]

IDS = list(range(40))
TEXTS = [f"Hello, where is card {i}?" for i in IDS]
OTHERS = [f"Wo ist Karte {i}?" for i in IDS]
CLASSES = ["lost"] * 20 + ["late"] * 20
BITS = [0] * 20 + [1] * 20
LABELLED = [list(pair) for pair in zip(TEXTS, CLASSES, strict=True)]


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: Path) -> None:
    monkeypatch.chdir(tmp_path)


def grid(table: Table) -> list[Any]:
    return [list(table), *zip(*table.values(), strict=True)]


def objects(table: Table) -> list[dict[str, Any]]:
    return [dict(zip(table, row, strict=True)) for row in grid(table)[1:]]


def as_csv(table: Table, delimiter: str = ",") -> str:
    csv.writer(text := io.StringIO(), delimiter=delimiter).writerows(grid(table))
    return text.getvalue()


def write_book(path: Path, **sheets: list[Any]) -> None:
    book = Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        sheet.sheet_state = "hidden" if title == "hidden" else "visible"
        for row in rows:
            sheet.append(row)
    book.save(path)


def taught(table: Table | None, options: str = "", name: str = "t.csv") -> list[Any]:
    """Returns the texts, or the messages of each chat, of the run that `train` would start."""
    if table:
        Path(name).write_text(as_csv(table))
    words = ["train", "--data", name, *shlex.split(options)]
    draft = read_spec_file(spec_file_for(build_parser(["train"]).parse_args(words)))
    return [
        each.text if isinstance(each, Document) else [m["content"] for m in each.messages]
        for each in read_records(draft.data, Path(), DataReport())
    ]


@pytest.mark.parametrize(
    "table",
    [
        {"text": TEXTS, "category": CLASSES},
        {"text": TEXTS, "Team": CLASSES},
        {"v1": CLASSES, "v2": TEXTS},
        {"内容": TEXTS, "类别": CLASSES},
        {"title": TEXTS, "topic": CLASSES},
        {"question": TEXTS, "dept": CLASSES},
        {"conversation": TEXTS, "label": CLASSES},
        {"": IDS, "Nr": IDS, "Date": ["2024-01-02"] * 40, "Mail Body": TEXTS, "Queue": CLASSES},
        {"text": TEXTS, "label": BITS, "label_text": CLASSES},
        {"text": TEXTS, "intent": CLASSES, "source": ["a", "b"] * 20, "split": ["train"] * 40},
    ],
    ids=",".join,
)
def test_the_labels_are_taught_whatever_the_columns_are_called(table: Table) -> None:
    assert taught(table) == LABELLED


WRITERS: dict[str, Callable[[Path, Table], object]] = {
    "t.csv": lambda p, t: p.write_text("Export;\n\n" + as_csv(t, ";"), "utf-8-sig"),
    "t.txt": lambda p, t: p.write_text(as_csv(t, "\t"), "utf-16"),
    "t.csv.gz": lambda p, t: p.write_bytes(gzip.compress(as_csv(t).encode())),
    "t.jsonl": lambda p, t: p.write_text("\n".join(map(json.dumps, objects(t)))),
    "t.json": lambda p, t: p.write_text(json.dumps({"version": 1, "tickets": objects(t)})),
    "t.parquet": lambda p, t: parquet.write_table(pyarrow.table(t), p),
    "t.xlsx": lambda p, t: write_book(
        p, notes=[["About"], ["Ours"]], rows=[["Title"], [], *grid(t)], hidden=grid(t), test=grid(t)
    ),
}


@pytest.mark.parametrize("name", WRITERS)
@pytest.mark.parametrize("label", ["label", "dringend"])
def test_every_format_teaches_the_classes_0_and_1(name: str, label: str) -> None:
    WRITERS[name](Path(name), {"Anfrage": TEXTS, label: BITS})
    assert taught(None, name=name) == [[t, str(b)] for t, b in zip(TEXTS, BITS, strict=True)]


def test_cells_of_a_workbook_are_read_as_people_see_them() -> None:
    cells = ["007", 3.0, 0.1 + 0.2, date(2024, 2, 1), "#N/A", "a_x000D_\nb"]
    write_book(Path("t.xlsx"), a=[[None, "text"], *([None, cell] for cell in cells)])
    assert taught(None, name="t.xlsx") == ["007", "3", "0.3", "2024-02-01", "a\nb"]


def test_a_workbook_beside_its_export_is_not_learnt_twice() -> None:
    Path("all").mkdir()
    write_book(Path("all/t.xlsx"), a=grid(table := {"text": TEXTS, "label": CLASSES}))
    assert taught(None, name="all") == LABELLED
    Path("all/t.csv").write_text(as_csv(table))
    assert taught(None, name="all") == LABELLED


@pytest.mark.parametrize(
    "table",
    [
        {"id": IDS, "text": TEXTS},
        {"text": TEXTS, "title": OTHERS, "source": CLASSES},
        {"text": [text * 50 for text in TEXTS], "id": IDS, "crawl": CLASSES},
    ],
    ids=",".join,
)
def test_a_corpus_with_metadata_stays_plain_text(table: Table) -> None:
    assert taught(table) == table["text"]


@pytest.mark.parametrize(
    "table",
    [
        {"english": TEXTS, "german": [text * 2 for text in OTHERS]},
        {"text": TEXTS, "category": CLASSES, "priority": ["high", "low"] * 20},
        {"premise": TEXTS, "hypothesis": OTHERS, "label": BITS},
        {"text": TEXTS, "language": CLASSES},
        {"text": TEXTS, "team": ["sorted"] * 40},
    ],
    ids=",".join,
)
def test_in_doubt_train_stops_with_flags_that_work_and_new_warns(
    table: Table, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(UserError, match=r"--completion-column.*--text-column") as stop:
        taught(table)
    assert not list(Path().glob("*.toml"))
    assert [chat[0] for chat in taught(table, str(stop.value).split("example: ")[1])] == TEXTS
    assert main(["new", "run.toml", "--data", "t.csv"]) == 0
    assert "warning: it is not clear" in capsys.readouterr().out


def test_at_a_terminal_train_asks_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(columns, "_has_keyboard", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("9\nGerman\n2\n\n"))
    for _ in range(2):
        assert taught({"english": TEXTS, "german": OTHERS})[0] == [OTHERS[0], TEXTS[0]]


def test_flags_override_the_choice() -> None:
    table = {"text": TEXTS, "Context": OTHERS, "label": CLASSES}
    both = f"text: {TEXTS[0]}\ncontext: {OTHERS[0]}"
    for _ in range(2):
        assert taught(table, "--prompt-column text") == LABELLED
        assert taught(table, "--text-column text") == TEXTS
        assert taught(table, "--prompt-column text Context --system S")[0] == ["S", both, "lost"]
    assert len(list(Path().glob("*.toml"))) == 3
    with pytest.raises(UserError, match=r"(?s)no filled column 'lable'.*3\. label: 'lost'"):
        taught(table, "--completion-column lable")


def test_a_table_without_a_header_is_refused() -> None:
    with pytest.raises(UserError, match="no header"):
        taught({"I lost my card": TEXTS, "lost": CLASSES})


def test_an_existing_file_keeps_its_meaning() -> None:
    Path("t.toml").write_text('name = "t"\n[data]\npaths = ["t.csv"]\n[end]\nepochs = 3\n')
    assert taught({"text": TEXTS, "category": CLASSES}) == TEXTS


def test_only_a_new_file_learns_lists_and_rows_with_label_0() -> None:
    table: Table = {"q": ["a", "b", "c"], "target": ["x", "y", ["z"]], "label": [1, 0, 1]}
    WRITERS["t.jsonl"](Path("t.jsonl"), table)
    keys = 'paths = ["t.jsonl"]\nprompt_column = "q"\ncompletion_column = "target"'
    Path("t.toml").write_text(f'name = "t"\n[data]\n{keys}\n[end]\nepochs = 3\n')
    flags = "--prompt-column q --completion-column target"
    assert taught(None, flags, "t.jsonl") == [["a", "x"]]
    Path("t.toml").unlink()
    assert taught(None, flags, "t.jsonl") == [["a", "x"], ["b", "y"], ["c", '["z"]']]


@pytest.mark.parametrize("name", ["history", "system", "tools", "context"])
def test_a_further_input_has_no_second_meaning(name: str) -> None:
    chats = taught({"text": TEXTS, name: OTHERS, "label": CLASSES}, f"--prompt-column text {name}")
    assert chats[0] == [f"text: {TEXTS[0]}\n{name}: {OTHERS[0]}", "lost"]


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--text-column ''", "needs the name"),
        ("--prompt-column '' --completion-column ''", "needs the name"),
        ("--set data.encoding=ansi-x", "data.encoding"),
    ],
)
def test_a_wrong_option_for_a_table_is_named(options: str, cause: str) -> None:
    with pytest.raises(UserError, match=cause):
        taught({"text": TEXTS, "label": CLASSES}, options)


def test_labels_in_formulas_without_results_get_a_warning() -> None:
    write_book(Path("t.xlsx"), a=grid({"text": TEXTS, "label": ["=A1"] * 40}))
    assert taught(None, name="t.xlsx") == TEXTS
    [warning] = unlearnt_labels(read_spec_file(Path("t.toml")).data, Path())
    assert "column label" in warning and "formulas" in warning
