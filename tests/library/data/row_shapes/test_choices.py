"""An answer that points to a choice is shown by the prompt, or else the owner is warned."""

import csv
import json
import shlex
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest

from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.choices import ROWS_JUDGED
from p2pdiloco.data.tables.columns import completion_keys
from p2pdiloco.data.tables.fallback_columns import with_keys
from p2pdiloco.spec import DataSpec

NEW = DataSpec(source="files", paths=("data",), rules="0.7")
COLOURS = ["red", "green", "blue", "white"]
FROM_0 = [0, 1, 2, 3]
FROM_1 = [1, 2, 3, 4]
LETTERS = list("ABCD")
ARC = {"text": COLOURS, "label": LETTERS}
ENDINGS = ["jsonl", "csv", "parquet"]


def columns(*names: str) -> dict[str, str]:
    return dict(zip(names, COLOURS, strict=False))


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def rows_of(choices: dict[str, Any], answers: list[Any], name: str = "answer") -> list[Any]:
    return [
        {"question": f"Which boat is number {number}?", **choices, name: answer}
        for number, answer in enumerate(answers * 5)
    ]


def write(rows: list[Any], ending: str = "jsonl") -> None:
    path = Path(f"data/rows.{ending}")
    if ending == "parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif ending == "csv":
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            writer.writerows(rows)
    else:
        path.write_text("\n".join(map(json.dumps, rows)))


def warning(*names: str, count: int | None = None, **keys: object) -> str:
    """Returns the warning about choices, if the columns `names` are read, or else the usual."""
    data = with_keys(NEW, completion_keys(names[:-1], names[-1])) if names else NEW
    report = DataReport()
    list(islice(read_records(data.model_copy(update=keys), Path(), report), count))
    return "".join(each for each in report.warnings if "choices," in each)


@pytest.mark.parametrize("ending", ["jsonl", "parquet"])
@pytest.mark.parametrize("answers", [FROM_0, FROM_1, list("0123"), [0.0, 1.0], list("abcd")])
@pytest.mark.parametrize("choices", [{"choices": COLOURS}, {"options": COLOURS}, {"choices": ARC}])
def test_a_mark_that_a_list_does_not_show_is_warned_of(
    choices: dict[str, Any], answers: list[Any], ending: str
) -> None:
    write(rows_of(choices, answers), ending)
    assert "replace each answer with the text of its choice" in warning()


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(
    ("choices", "answers"),
    [
        ({"endings": COLOURS}, list("0123")),
        ({"choices": COLOURS}, LETTERS),
        ({"answer_options": "|".join(COLOURS)}, FROM_1),
        (columns("opa", "opb", "opc", "opd"), FROM_0),
        (columns("sol1", "sol2"), [0, 1]),
        (columns("choice1", "choice2", "choice3", "choice4"), FROM_0),
        (columns("answera", "answerb", "answerc"), [1, 2, 3]),
        (columns("a", "b", "c", "d"), FROM_0),
    ],
)
def test_a_mark_that_named_columns_do_not_show_is_warned_of(
    choices: dict[str, Any], answers: list[Any], ending: str
) -> None:
    write(rows_of(choices, answers, "label"), ending)
    assert "does not show" in warning("question", *choices, "label")
    assert "not in the prompt" in warning("question", "label")


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(
    ("choices", "answers"),
    [
        (columns("A", "B", "C", "D"), LETTERS),
        (columns("option_a", "option_b"), ["(a)", "(b)"]),
        (columns("option1", "option2"), [1, 2]),
        ({"endings": ["0. red", "1. green"]}, [0, 1]),
    ],
)
def test_the_flags_of_the_warning_bring_the_marks_into_the_prompt(
    choices: dict[str, Any], answers: list[Any], ending: str
) -> None:
    write(rows_of(choices, answers), ending)
    words = shlex.split(warning().partition("add them with ")[2])
    names = [word for word in words if not word.startswith("--")]
    assert names == ["question", *map(str.lower, choices), "answer"]
    assert not warning(*names)


@pytest.mark.parametrize(
    ("choices", "answers"),
    [
        ({"choices": COLOURS}, LETTERS),
        ({"choices": COLOURS}, COLOURS),
        ({"choices": ARC}, LETTERS),
        ({"choices": {"text": COLOURS, "label": list("1234")}}, list("1234")),
        ({"options": columns(*LETTERS)}, LETTERS),
        ({"options": ["A)21", "B)22"]}, ["A", "B"]),
        ({"choices": FROM_1}, FROM_1),
        ({"choices": ["1 boat", "2 boats"]}, [1, 2]),
        ({"choices": COLOURS, "passage": "The boats are in the harbour."}, LETTERS),
    ],
)
def test_an_answer_that_the_prompt_shows_is_not_warned_of(
    choices: dict[str, Any], answers: list[Any]
) -> None:
    write(rows_of(choices, answers))
    assert not warning()


@pytest.mark.parametrize(
    ("others", "answers", "name"),
    [
        ({}, FROM_0, "answer"),
        ({}, LETTERS, "answer"),
        ({"tags": COLOURS}, FROM_1, "label"),
        ({"options": COLOURS}, FROM_1, "rating"),
        ({"options": COLOURS}, [1, 2, 30, 400], "answer"),
        ({"choices": None}, FROM_0, "answer"),
        (columns("sentence1", "sentence2"), [0, 1], "label"),
        (columns("a", "b"), [0, 1], "label"),
        ({"solution": "Count the red boats, and then the blue."}, FROM_0, "answer"),
    ],
)
def test_ratings_amounts_and_classes_are_not_warned_of(
    others: dict[str, Any], answers: list[Any], name: str
) -> None:
    write(rows_of(others, answers, name))
    assert not warning("question", name)


@pytest.mark.parametrize(("names", "is_shown"), [(LETTERS, True), (list("0123"), False)])
def test_a_class_is_judged_by_the_name_that_is_learnt(names: list[str], is_shown: bool) -> None:
    features = {"answer": {"_type": "ClassLabel", "names": names}}
    table = pyarrow.Table.from_pylist(rows_of({"choices": COLOURS}, FROM_0))
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    pyarrow.parquet.write_table(table.replace_schema_metadata(metadata), "data/rows.parquet")
    assert bool(warning(class_names=True)) != is_shown
    assert warning(class_names=False)


def test_the_warning_does_not_wait_for_the_end_of_the_file() -> None:
    write(rows_of({"choices": COLOURS}, FROM_0 * ROWS_JUDGED))
    assert warning(count=ROWS_JUDGED)


def test_the_rows_are_read_as_a_signed_run_read_them() -> None:
    write(rows_of({"choices": COLOURS[:2]}, [1]))
    first: Any = next(read_records(NEW, Path(), DataReport()))
    contents = [message["content"] for message in first.messages]
    assert contents == ["Which boat is number 0?\n\n- red\n- green", "1"]
