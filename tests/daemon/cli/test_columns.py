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
from command_lines import train_options
from costly_cases import exhaustive_but
from openpyxl import Workbook
from pyarrow import parquet
from tiny_checkpoint import write_checkpoint

from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import Conversation, DataReport, Document
from p2pdiloco.errors import UserError
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.training import column_choice
from p2pdiloco_daemon.workflows.train.spec import spec_file_for

Table = dict[str, list[Any]]

IDS = list(range(40))
TEXTS = [f"Hello, where is card {i}?" for i in IDS]
OTHERS = [f"Wo ist Karte {i}?" for i in IDS]
CLASSES = ["lost"] * 20 + ["late"] * 20
BITS = [0] * 20 + [1] * 20
DOCUMENTS = [text * 50 for text in TEXTS]
AMOUNTS = [(7 * i) % 41 for i in IDS]
URLS = [f"https://example.com/{i}" for i in IDS]
FINEWEB: Table = {"text": DOCUMENTS, "id": IDS, "dump": CLASSES, "url": URLS, "token_count": IDS}
FINEWEB |= {"int_score": BITS}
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
    draft = read_spec_file(spec_file_for(train_options(words)))
    return [
        each.text if isinstance(each, Document) else [m["content"] for m in each.messages]
        for each in read_records(draft.data, Path(), DataReport())
    ]


def suggested(stop: pytest.ExceptionInfo[UserError]) -> str:
    return str(stop.value).split("example: ")[1]


def doubted(table: Table | None, options: str = "", name: str = "t.csv") -> str:
    """Returns the flags that `train` suggests when it stops with a doubt, before it writes."""
    with pytest.raises(UserError, match="it is not clear") as stop:
        taught(table, f"{options} -- doubted.toml", name)
    assert not Path("doubted.toml").exists()
    return suggested(stop)


def type_in(monkeypatch: pytest.MonkeyPatch, *lines: str) -> None:
    monkeypatch.setattr(column_choice, "has_keyboard", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("".join(f"{line}\n" for line in lines)))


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
        {"text": TEXTS, "": CLASSES, "id": IDS},
        {"Customer\nmessage": TEXTS, "Team": CLASSES},
        {"": BITS, "text": TEXTS, "category_id": CLASSES},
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
        {"text": DOCUMENTS, "id": IDS, "crawl": CLASSES},
        {"id": IDS, "text": TEXTS, "source": CLASSES},
        {"text": TEXTS, "__index_level_0__": AMOUNTS, "created": ["2024-01-02"] * 40},
        {"text": TEXTS, "nr": IDS, "meta": [{"a": 1}] * 40},
        FINEWEB,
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
def test_train_stops_at_a_doubt_with_flags_that_work(table: Table) -> None:
    chats = taught(None, doubted(table))
    if "hypothesis" in table:
        assert chats[0][0] == f"premise: {TEXTS[0]}\nhypothesis: {OTHERS[0]}"
    else:
        assert [chat[0] for chat in chats] == TEXTS


@pytest.mark.parametrize("other", ["text", "article"])
def test_a_column_that_is_named_like_a_prompt_is_never_the_answer(other: str) -> None:
    assert taught({other: OTHERS, "prompt": TEXTS})[0] == [TEXTS[0], OTHERS[0]]


def test_labels_in_few_rows_are_a_doubt() -> None:
    assert "--completion-column label" in doubted({"text": TEXTS, "label": ["a"] * 9 + [""] * 31})


def test_empty_lists_of_labels_are_no_doubt() -> None:
    WRITERS["t.jsonl"](Path("t.jsonl"), {"text": TEXTS, "labels": [["a", "b"]] * 9 + [[]] * 31})
    assert taught(None, name="t.jsonl")[-1] == [TEXTS[-1], "[]"]


def test_a_column_of_objects_that_may_hold_the_answer_is_a_doubt() -> None:
    table: Table = {"question": TEXTS, "article": OTHERS, "sql": [{"select": i} for i in IDS]}
    Path("t.json").write_text(json.dumps(objects(table)))
    assert taught(None, doubted(None, name="t.json"), "t.json")[0] == [TEXTS[0], OTHERS[0]]
    flags = "--prompt-column question --completion-column sql"
    assert taught(None, flags, "t.json")[0] == [TEXTS[0], '{"select": 0}']


@pytest.mark.parametrize("notes", [{"id": IDS, "author": CLASSES}, {"price": AMOUNTS}])
def test_flags_or_answers_settle_whether_texts_have_labels(
    notes: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    chats = taught(None, doubted({"text": TEXTS} | notes))
    assert [chat[0] for chat in chats] == TEXTS
    assert taught(None, "--text-column text") == taught(None, "--task text") == TEXTS
    type_in(monkeypatch, "", "")
    assert taught(None, "-- asked.toml") == chats


def test_at_a_terminal_train_asks_once(monkeypatch: pytest.MonkeyPatch) -> None:
    type_in(monkeypatch, "9", "German", "2", "")
    for _ in range(2):
        assert taught({"english": TEXTS, "german": OTHERS})[0] == [OTHERS[0], TEXTS[0]]


@pytest.mark.parametrize("inputs", ["1", "1 2", "3, English", "1,2,3"])
def test_enter_answers_every_question_that_follows_the_inputs(
    inputs: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    type_in(monkeypatch, inputs, "", "")
    assert taught({"english": TEXTS, "german": OTHERS, "team": CLASSES})
    assert ("too few columns" in capsys.readouterr().out) == (inputs == "1,2,3")


@pytest.mark.parametrize("name", ["t.xlsx", "t.csv.gz", "t.parquet"])
def test_a_table_that_was_damaged_at_first_keeps_its_labels(name: str) -> None:
    table: Table = {"text": TEXTS, "category": CLASSES}
    write_book(Path("t.xlsx"), sheet=grid(table))
    Path("t.csv.gz").write_bytes(gzip.compress(as_csv(table).encode()))
    parquet.write_table(pyarrow.table(table), "t.parquet")
    whole = Path(name).read_bytes()
    Path(name).write_bytes(whole[:30])
    with pytest.raises(UserError, match=name):
        taught(None, name=name)
    Path(name).write_bytes(whole)
    assert taught(None, name=name) == LABELLED


def test_a_table_whose_rows_had_mostly_slipped_keeps_its_labels() -> None:
    Path("t.csv").write_text("text,label\nHello,late\n" + "Hi, my card is lost,lost\n" * 30)
    with pytest.raises(UserError, match="cannot be used"):
        taught(None)
    assert taught({"text": TEXTS, "label": CLASSES}) == LABELLED


def test_flags_override_the_choice() -> None:
    table = {"text": TEXTS, "Context": OTHERS, "label": CLASSES}
    both = f"text: {TEXTS[0]}\ncontext: {OTHERS[0]}"
    for _ in range(2):
        assert taught(table, "--prompt-column text") == LABELLED
        assert taught(table, "--text-column text") == TEXTS
        assert taught(table, "--prompt-column text Context --system S")[0] == ["S", both, "lost"]
    assert len(list(Path().glob("*.toml"))) == 3
    with pytest.raises(UserError, match=r"(?s)no column 'lable'.*3\. label: 'lost'"):
        taught(table, "--completion-column lable")


@pytest.mark.parametrize("name", ["stars", "team"])
def test_long_texts_do_not_lose_their_labels(name: str) -> None:
    flags = doubted({"id": IDS, "text": DOCUMENTS, name: CLASSES})
    assert taught(None, flags)[0] == [DOCUMENTS[0], "lost"]


def test_classes_beside_a_corpus_are_a_doubt() -> None:
    assert doubted(FINEWEB | {"team": CLASSES}).startswith("--prompt-column text")


@pytest.mark.parametrize(
    ("table", "seen"),
    [
        ({"question": TEXTS, "choices": OTHERS, "answer": CLASSES}, (TEXTS, OTHERS)),
        ({"question": TEXTS, "A": OTHERS, "B": URLS[:1] * 40, "answer": CLASSES}, (TEXTS, OTHERS)),
        ({"instruction": TEXTS, "question": OTHERS, "answer": CLASSES}, (TEXTS, OTHERS)),
        ({"user": ["anna"] * 40, "comment": TEXTS, "response": CLASSES}, (TEXTS,)),
        ({"question": ["Is it lost?"] * 40, "mail": TEXTS, "answer": CLASSES}, (TEXTS,)),
        ({"instruction": TEXTS, "sentence": OTHERS, "output": CLASSES}, (TEXTS, OTHERS)),
        ({"question": TEXTS, "answer_a": OTHERS, "opt2": BITS, "answer": CLASSES}, (OTHERS,)),
    ],
)
def test_usual_names_do_not_hide_a_part_of_the_input(table: Table, seen: list[list[str]]) -> None:
    flags = doubted(table)
    prompt, answer = taught(None, flags)[0]
    assert answer == "lost" and all(column[0] in prompt for column in seen)


@pytest.mark.parametrize("keys", ["AB", "12"])
def test_answers_that_refer_to_options_do_not_lose_them(keys: str) -> None:
    flags = doubted({"question": TEXTS, "erste": OTHERS, "zweite": GOOD, "answer": list(keys) * 20})
    assert "--prompt-column question erste zweite " in flags


def test_questions_with_several_answers_each_need_no_question() -> None:
    table = {"question": TEXTS[:10] * 4, "topic": ["lost cards"] * 40, "answer": OTHERS}
    assert taught(table)[0] == [TEXTS[0], OTHERS[0]]


@pytest.mark.parametrize(
    "notes",
    [
        {"category": BITS, "explanation": OTHERS, "original_question": OTHERS},
        {"text": [f"Q: {text} A: {label}" for text, label in LABELLED]},
        {"prompt": [f"Answer this. {text}" for text in TEXTS], "num_choices": BITS},
        {"source_document": ["faq.pdf"] * 40},
    ],
    ids=",".join,
)
def test_notes_and_copies_beside_usual_names_need_no_question(notes: Table) -> None:
    assert taught({"instruction": TEXTS, "output": CLASSES} | notes) == LABELLED


def test_the_report_names_every_column_also_of_later_rows() -> None:
    rows = objects({"id": IDS, "text": TEXTS, "team": CLASSES, "weight": [1] * 40})
    rows[-1]["note"] = "late"
    Path("t.jsonl").write_text("\n".join(map(json.dumps, rows)))
    taught(None, name="t.jsonl")
    list(read_records(read_spec_file(Path("t.toml")).data, Path(), report := DataReport()))
    assert report.role_line() == "input: text; answer: team; mark: weight; left out: id, note"


def test_the_report_tells_long_names_apart() -> None:
    question = "How content were you with each of the following parts of our service? "
    Path("t.csv").write_text(as_csv({"text": TEXTS, f"{question}A": BITS, f"{question}B": BITS}))
    taught(None, "--text-column text")
    list(read_records(read_spec_file(Path("t.toml")).data, Path(), report := DataReport()))
    assert [name[-1] for name in report.columns_with("left out")] == ["a", "b"]


@pytest.mark.parametrize("name", ["t.csv", "t.xlsx"])
def test_a_last_column_without_a_name_is_left_out_or_named(name: str) -> None:
    WRITERS[name](Path(name), {"text": TEXTS, "label": CLASSES, "": [""] * 35 + ["check"] * 5})
    assert taught(None, name=name) == LABELLED
    list(read_records(read_spec_file(Path("t.toml")).data, Path(), report := DataReport()))
    assert report.columns_with("left out") == ["unnamed_3"]
    WRITERS[name](Path(name), {"ticket": TEXTS * 2, "": [""] * 30 + ["late"] * 50})
    chats = taught(
        None, "--prompt-column ticket --completion-column unnamed_2 --skip-bad-rows", name
    )
    assert [answer for _, answer in chats] == ["late"] * 50


@pytest.mark.parametrize("name", ["t.csv", "t.xlsx"])
def test_a_header_is_found_above_a_full_last_column_without_a_name(name: str) -> None:
    WRITERS[name](Path(name), TICKETS | {"": URLS})
    assert taught(None, name=name) == LABELLED


def test_a_cell_does_not_slip_into_a_column_without_a_name() -> None:
    Path("t.csv").write_text("text,label,\na,x,\nb,y,note\nc,d,x,\ne,y\n")
    flags = "--prompt-column text --completion-column label"
    with pytest.raises(UserError, match=r"(?s)t\.csv, line 4: .*quote cells.*--skip-bad-rows"):
        taught(None, flags)
    assert not Path("t.toml").exists()
    chats = taught(None, f"{flags} --skip-bad-rows")
    assert chats == [["a", "x"], ["b", "y"], ["e", "y"]]


def test_a_named_column_that_the_header_has_twice_is_pointed_out() -> None:
    Path("t.csv").write_text("ticket,team,team\nIt is late.,a,b\n")
    with pytest.raises(UserError, match="has column team twice"):
        taught(None, "--prompt-column ticket --completion-column team")


@pytest.mark.parametrize("note", ["D2:E25", "D1:E25", "C2:C30", "D1:E1 F1:F8", "D2:E9 D10:E25"])
def test_merged_notes_beside_a_table_do_not_change_it(note: str) -> None:
    book = Workbook()
    for row in grid({"ticket": TEXTS, "team": CLASSES}):
        book.active.append(row)
    for cells in note.split():
        book.active[cells.partition(":")[0]] = f"Please read this, in {cells}"
        book.active.merge_cells(cells)
    book.save("t.xlsx")
    assert taught(None, name="t.xlsx") == LABELLED


TICKETS: Table = {"Subject line": TEXTS, "Team": CLASSES}
LARGER: Table = {"Ticket": list(range(12_000)), "Channel": ["mail"] * 12_000}


def beside(path: Path, other: str, content: str) -> None:
    path.mkdir()
    (path / other).write_text(content)
    (path / "tickets.csv").write_text(as_csv(TICKETS))


HIDING_PLACES: dict[str, Callable[[Path], object]] = {
    "notes.xlsx": lambda p: write_book(p, a=[["Exported by", "Desk"], *grid(TICKETS)]),
    "sheets.xlsx": lambda p: write_book(p, a=grid(LARGER)[:400], b=grid(TICKETS)),
    "notes.csv": lambda p: p.write_text("Exported by,Desk\n\n" + as_csv(TICKETS)),
    "title.txt": lambda p: p.write_text("Our tickets\n" + as_csv(TICKETS, "\t")),
    "wrapped.json": lambda p: p.write_text(
        json.dumps({"a": objects(LARGER), "b": objects(TICKETS)})
    ),
    "tables": lambda p: beside(p, "times.csv", as_csv(LARGER)),
    "kinds": lambda p: beside(p, "times.jsonl", "\n".join(map(json.dumps, objects(LARGER)))),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    exhaustive_but(HIDING_PLACES, "notes.xlsx", "sheets.xlsx", "notes.csv", "title.txt", "tables"),
)
def test_named_columns_are_found_wherever_the_reader_finds_them(name: str) -> None:
    HIDING_PLACES[name](Path(name))
    for flags in (
        "--prompt-column 'Subject line' --completion-column Team",
        "--completion-column team",
    ):
        accepted = " --skip-bad-rows" if name in ("sheets.xlsx", "tables", "kinds") else ""
        assert taught(None, flags + accepted, name) == LABELLED


def test_notes_that_a_gap_parts_from_the_table_are_not_its_header() -> None:
    write_book(Path("a.xlsx"), a=[["Exported by", "Desk"], [], *grid(TICKETS)])
    Path("b.csv").write_text("Exported by,Desk\n,\n" + as_csv(TICKETS))
    write_book(Path("c.xlsx"), a=[list(TICKETS), [], *grid(TICKETS)[1:]])
    assert [taught(None, name=name) for name in ("a.xlsx", "b.csv", "c.xlsx")] == [LABELLED] * 3


@pytest.mark.parametrize("delimiter", "\t,;|")
@pytest.mark.parametrize("header", ["Customer message", "What the customer wrote (in full)"])
def test_a_table_in_a_text_file_is_a_table(delimiter: str, header: str) -> None:
    Path("t.txt").write_text(as_csv({header: TEXTS, "Team": CLASSES}, delimiter))
    assert taught(None, name="t.txt") == LABELLED


@pytest.mark.parametrize(
    "line",
    [
        "\tIt is day {}.",
        "On day {}, it rained.",
        "Roses are red {},",
        "x = {};",
        "09:{},123 INFO up",
    ],
)
def test_regular_lines_of_prose_or_code_are_no_table(line: str) -> None:
    Path("t.txt").write_text(text := "".join(line.format(i) + "\n" for i in IDS))
    assert taught(None, name="t.txt") == [text]


ROWS = [[label, text] for text, label in LABELLED]
HEADERLESS: dict[str, Callable[[Path], object]] = {
    "t.csv": lambda p: p.write_text("".join(f'{label},"{text}"\n' for label, text in ROWS)),
    "t.txt": lambda p: p.write_text("".join(f"{label};{text}\n" for label, text in ROWS)),
    "messages": lambda p: p.write_text("".join(f"{label}\t{text}\n" for label, text in ROWS)),
    "t.xlsx": lambda p: write_book(p, a=ROWS),
}


@pytest.mark.parametrize("name", HEADERLESS)
def test_a_table_without_a_header_is_read_by_position(name: str) -> None:
    HEADERLESS[name](Path(name))
    guess = doubted(None, name=name)
    assert guess == "--no-header --prompt-column 2 --completion-column 1"
    for flags in ("--prompt-column 2 --completion-column 1", "--no-header", guess):
        for _ in range(2):
            assert taught(None, flags, name) == LABELLED
        [file] = Path().glob("*.toml")
        assert not read_spec_file(file).data.header
        file.unlink()
        file.with_suffix(".key").unlink()


@pytest.mark.parametrize(
    "table",
    [
        {"I lost\nmy card": TEXTS, "lost": CLASSES},
        {"Where is my card?": TEXTS, "question": ["question", "praise"] * 20},
    ],
)
def test_a_first_line_that_looks_like_a_row_is_not_lost(table: Table) -> None:
    with pytest.raises(UserError, match="no header") as stop:
        taught(table)
    assert len(taught(None, suggested(stop))) == 1 + len(TEXTS)


@pytest.mark.parametrize(
    "table",
    [
        {"I have lost my card again.": TEXTS},
        {"hi": TEXTS, "late": CLASSES},
        {"0": BITS, "ok": TEXTS},
    ],
)
def test_a_first_line_that_may_be_a_row_is_a_doubt(table: Table) -> None:
    assert len(taught(None, doubted(table))) == 1 + len(TEXTS)


def test_rows_of_json_that_are_lists_are_read_by_position() -> None:
    Path("t.json").write_text(json.dumps(ROWS))
    assert taught(None, "--no-header", "t.json") == LABELLED


def test_positions_alone_do_not_turn_a_header_into_a_row() -> None:
    with pytest.raises(UserError, match=r"(?s)no column '1'.*--no-header"):
        taught({"english": TEXTS, "german": OTHERS}, "--prompt-column 1 --completion-column 2")


@pytest.mark.parametrize(("answer", "first"), [("", "I lost my card"), ("yes", TEXTS[0])])
def test_at_a_terminal_the_owner_says_whether_there_is_a_header(
    answer: str, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    type_in(monkeypatch, answer, "", "")
    assert taught({"I lost my card": TEXTS, "lost": CLASSES})[0] == [first, "lost"]


GOOD = [f"Card {i} is on its way." for i in IDS]
BAD = ["No idea at all."] * 40


def preferred(table: Table, options: str = "") -> list[str]:
    """Returns the prompt and the two answers of the first pair that `train` would learn."""
    Path("t.csv").write_text(as_csv(table))
    write_checkpoint(Path("base"))
    words = ["train", "--model=base", "--task=dpo", "--data=t.csv", *shlex.split(options)]
    draft = read_spec_file(spec_file_for(train_options(words)))
    first = next(read_records(draft.data, Path(), DataReport()))
    assert isinstance(first, Conversation) and isinstance(first.rejected, Conversation)
    return [str(each["content"]) for each in (*first.messages, first.rejected.messages[-1])]


@pytest.mark.parametrize(
    ("names", "options"),
    [
        ("prompt,chosen,rejected", ""),
        ("Customer message,Chosen,Rejected", ""),
        ("Customer message,Chosen,Rejected", "--prompt-column 'Customer message'"),
        ("ticket,response,rejected_response", ""),
        ("question,Ours,Theirs", "--chosen-column Ours --rejected-column Theirs"),
        ("ticket,ours,theirs", "--prompt-column ticket --chosen-column ours"),
    ],
)
def test_pairs_get_their_prompt_and_are_found_again(names: str, options: str) -> None:
    table: Table = {"id": IDS, **dict(zip(names.split(","), (TEXTS, GOOD, BAD), strict=True))}
    for _ in range(2):
        assert preferred(table, options) == [TEXTS[0], GOOD[0], BAD[0]]
    assert len(list(Path().glob("*.toml"))) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "table",
    [
        {"question": TEXTS, "answer": GOOD, "wrong answer": BAD},
        {"question": TEXTS, "bad reply": BAD, "good reply": GOOD},
        {"ticket": TEXTS, "note": OTHERS, "chosen": GOOD, "rejected": BAD},
        {"ticket": TEXTS, "chosen": GOOD, "rejected": BAD, "topic": ["at home"] * 40},
        {"ticket": TEXTS[:2] * 20, "chosen": GOOD, "rejected": BAD},
    ],
    ids=",".join,
)
def test_a_guess_about_pairs_is_confirmed(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UserError, match="--chosen-column") as stop:
        preferred(table)
    assert preferred(table, suggested(stop)) == [TEXTS[0], GOOD[0], BAD[0]]
    type_in(monkeypatch, "", "", "")
    assert preferred(table, "other.toml") == [TEXTS[0], GOOD[0], BAD[0]]


SUMS: Table = {"chosen": [f"{i}+1={i + 1}" for i in IDS], "rejected": [f"{i}+1=0" for i in IDS]}


@pytest.mark.parametrize("name", ["reason", "annotator", "rejected_reason", "remark"])
def test_a_note_does_not_become_the_prompt_of_pairs_that_have_one(name: str) -> None:
    write_checkpoint(Path("base"))
    options = "--model=base --task=dpo"
    if name == "remark":
        assert "--prompt-column remark" in doubted(SUMS | {name: OTHERS}, options)
        options += " --chosen-column chosen --rejected-column rejected"
    assert taught(SUMS | {name: OTHERS}, options) == SUMS["chosen"]


def test_pairs_do_not_lose_their_input_to_another_column() -> None:
    sides = {"chosen": GOOD, "rejected": BAD}
    with pytest.raises(UserError, match="not clear") as stop:
        preferred({"word": ["a" * i + "z" for i in IDS], "topic": ["at home"] * 40} | sides)
    assert suggested(stop).startswith("--prompt-column word --chosen-column")
    table = {"mail": TEXTS, "question": ["Is it lost?"] * 40} | sides
    flags = doubted(table, "--model=base --task=dpo")
    assert flags.startswith("--prompt-column question mail --chosen-column")


@pytest.mark.parametrize(
    "verdict",
    [
        {"winner": ["model_a", "model_b"] * 20},
        {"preferred": BITS},
        {"chosen": ["A", "B"] * 20},
        {"Sieger": ["ours", "theirs"] * 20},
        {"score_ours": AMOUNTS},
    ],
    ids=",".join,
)
def test_a_table_that_names_each_winner_is_not_read_as_pairs(verdict: Table) -> None:
    with pytest.raises(UserError, match="must be converted first"):
        preferred({"prompt": TEXTS, "ours": GOOD, "theirs": BAD} | verdict)


def test_openai_s_pairs_need_no_columns() -> None:
    sides = {"preferred_output": "Gladly.", "non_preferred_output": "No."}
    row: dict[str, Any] = {"input": {"messages": [{"role": "user", "content": "Tea?"}]}}
    row |= {name: [{"role": "assistant", "content": text}] for name, text in sides.items()}
    Path("t.jsonl").write_text(json.dumps(row))
    assert taught(None, name="t.jsonl") == [["Tea?", "Gladly."]]


def test_an_existing_file_keeps_its_meaning() -> None:
    Path("t.toml").write_text('name = "t"\n[data]\npaths = ["t.csv"]\n[end]\nepochs = 3\n')
    assert taught({"text": TEXTS, "category": CLASSES}) == TEXTS


def test_only_a_new_file_learns_lists() -> None:
    table: Table = {"q": ["a", "b", "c"], "target": ["x", "y", ["z"]], "label": [1, 0, 1]}
    WRITERS["t.jsonl"](Path("t.jsonl"), table)
    keys = 'paths = ["t.jsonl"]\nprompt_column = "q"\ncompletion_column = "target"'
    Path("t.toml").write_text(f'name = "t"\n[data]\n{keys}\n[end]\nepochs = 3\n')
    flags = "--prompt-column q --completion-column target"
    assert taught(None, flags, "t.jsonl") == [["a", "x"], ["b", "y"]]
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
        ("--chosen-column text --completion-column label", "cannot be combined"),
        ("--prompt-column text --completion-column Text", "named twice"),
        ("--set data.encoding=ansi-x", "data.encoding"),
    ],
)
def test_a_wrong_option_for_a_table_is_named(options: str, cause: str) -> None:
    with pytest.raises(UserError, match=cause):
        taught({"text": TEXTS, "label": CLASSES}, options)


def test_labels_in_formulas_without_results_are_refused() -> None:
    write_book(Path("t.xlsx"), a=grid({"text": TEXTS, "label": ["=A1"] * 40}))
    with pytest.raises(UserError, match=r"column label has no values.*formulas.*--text-column"):
        taught(None, name="t.xlsx")
    assert taught(None, "--text-column text", "t.xlsx") == TEXTS
