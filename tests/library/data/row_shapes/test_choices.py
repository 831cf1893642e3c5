"""A prompt shows its choices with their marks, and the answer is a mark or a choice's text."""

import csv
import json
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest

from p2pdiloco.data.prompts import read_prompts
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import MODEL_PROMPT, Conversation, DataReport
from p2pdiloco.data.tables.columns import choose_columns, completion_keys, names_in, with_keys
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.data.tokenizing import preparation
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

NEW = DataSpec(source="files", paths=("data",))
COLOURS = ["red", "green", "blue", "white"]
FROM_0 = [0, 1, 2, 3]
FROM_1 = [1, 2, 3, 4]
LETTERS = list("ABCD")
ASKED = "Which?\n\nA. red\nB. green\nC. blue\nD. white"
ENDINGS = ["jsonl", "csv", "parquet"]


def columns(*names: str) -> dict[str, str]:
    return dict(zip(names, COLOURS, strict=False))


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def rows_of(choices: dict[str, Any], answers: list[Any], name: str = "answer") -> list[Any]:
    return [{"question": "Which?", **choices, name: answer} for answer in answers]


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


def learnt(*names: str, **keys: object) -> tuple[set[str], list[str]]:
    """Returns the prompts and the answers, if the columns `names` are read, or else the usual."""
    data = with_keys(NEW, completion_keys(names[:-1], names[-1])) if names else NEW
    tokenizer = load_tokenizer("bytes")
    made = Preparation(data.model_copy(update=keys), "text", tokenizer, Path(), DataReport())
    parts = [tokenizer.decode(each.tokens).rpartition("\n\n") for each in made.examples()[1]]
    return {prompt for prompt, _, _ in parts}, [answer for _, _, answer in parts]


@pytest.mark.parametrize("answers", [FROM_0, FROM_1, list("0123"), LETTERS, list("abcd"), COLOURS])
@pytest.mark.parametrize(
    ("choices", "ending"),
    [
        *(({"choices": COLOURS}, ending) for ending in ENDINGS),
        ({"choices": {"text": COLOURS, "label": LETTERS}}, "parquet"),
        ({"options": columns(*LETTERS)}, "jsonl"),
        ({"options": ASKED.splitlines()[2:]}, "jsonl"),
        ({"endings": COLOURS}, "parquet"),
        ({"answer_options": "|".join(COLOURS)}, "csv"),
        (columns(*LETTERS), "csv"),
        (columns("opa", "opb", "opc", "opd"), "csv"),
        (columns("option1", "option2", "option3", "option4"), "jsonl"),
    ],
)
def test_choices_get_their_marks(choices: dict[str, Any], ending: str, answers: list[Any]) -> None:
    write(rows_of(choices, answers), ending)
    assert learnt() == ({ASKED}, COLOURS if answers == COLOURS else LETTERS)


@pytest.mark.parametrize("choices", [{"choices": COLOURS}, columns(*"abcd")])
def test_named_columns_get_them_too(choices: dict[str, Any]) -> None:
    write(rows_of(choices, FROM_0, "label"))
    assert learnt("question", "label") == learnt("question", *choices, "label")
    assert learnt("question", "label") == ({ASKED}, LETTERS)


@pytest.mark.parametrize("choices", [{"choices": COLOURS}, columns(*"abcd")])
def test_both_sides_of_a_pair_get_them(choices: dict[str, Any]) -> None:
    write(rows_of(choices | {"rejected": "d"}, ["b"], "chosen"))
    [pair] = read_records(NEW, Path(), DataReport())
    for side, answer in ((pair, "B"), (pair.rejected, "D")):
        assert isinstance(side, Conversation)
        assert [message["content"] for message in side.messages] == [ASKED, answer]


def test_a_pair_does_not_show_the_candidates_that_it_was_selected_from() -> None:
    write(rows_of({"candidates": COLOURS, "rejected": "blue"}, ["red"], "chosen"))
    [pair] = read_records(NEW, Path(), DataReport())
    assert isinstance(pair, Conversation) and pair.messages[0]["content"] == "Which?"


@pytest.mark.parametrize(
    ("choices", "name"),
    [({"choices": COLOURS}, "label"), ({"options": COLOURS}, "key"), (columns(*"abcd"), "label")],
)
def test_a_task_of_rl_gets_them_whatever_its_answer_is_called(
    choices: dict[str, Any], name: str
) -> None:
    write(rows_of(choices, [1], name))
    [task] = read_prompts("data", DataSpec(), Path(), DataReport())
    assert (task[MODEL_PROMPT], task[name]) == ([{"role": "user", "content": ASKED}], 1)


def test_an_answer_in_words_does_not_lose_the_list_of_choices() -> None:
    write(rows_of({"choices": COLOURS}, ["It is the second."]))
    assert learnt() == ({ASKED}, ["It is the second."])


def test_the_last_row_may_tell_how_the_answers_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 400)
    write(rows_of({"choices": COLOURS}, [1] * 9 + [4]))
    assert learnt() == ({ASKED}, ["A"] * 9 + ["D"])


@pytest.mark.parametrize("answers", [[1, 2], [0, 1, 2, 4]])
def test_numbers_that_may_count_either_way_are_refused(answers: list[int]) -> None:
    write(rows_of({"choices": COLOURS}, answers))
    with pytest.raises(UserError, match=r"column answer .*line 1.*--answer-numbers from-0"):
        learnt()
    assert learnt(answer_numbers="from-1", skip_bad_rows=True)[1][:2] == ["A", "B"]


@pytest.mark.parametrize(("answers", "expected"), [([2, 8], ["2", "8"]), ([2, 0], ["C", "A"])])
def test_numbers_are_texts_only_if_each_is_a_choice(
    answers: list[int], expected: list[str]
) -> None:
    write(rows_of({"choices": [2, 4, 6, 8]}, answers))
    assert learnt()[1] == expected


def test_numbers_that_may_be_the_text_or_the_place_of_a_choice_are_refused() -> None:
    write(rows_of({"choices": [3, 2, 1, 0]}, FROM_0))
    with pytest.raises(UserError, match=r"text of another choice.*--answer-numbers"):
        learnt()
    assert learnt(answer_numbers="from-0")[1] == LETTERS
    assert learnt(answer_numbers="text")[1] == list("0123")


@pytest.mark.parametrize("answers", [FROM_0, FROM_1])
def test_choices_keep_their_own_numbers(answers: list[int]) -> None:
    write(rows_of({"choices": [f"{n}. {text}" for n, text in enumerate(COLOURS, 1)]}, answers))
    assert learnt()[1] == list("1234")


@pytest.mark.parametrize("name", ["answer", "label"])
@pytest.mark.parametrize("choices", [{"choices": COLOURS}, columns(*LETTERS)])
def test_choices_raise_no_doubt_about_the_columns(choices: dict[str, Any], name: str) -> None:
    rows = rows_of(choices, FROM_0 * 5, name)
    write([row | {"question": f"Which is number {n}?"} for n, row in enumerate(rows)])
    choice = choose_columns(DataSurvey(NEW, Path()), {}, wants_pairs=False, may_lack_header=True)
    assert choice.is_clear and names_in(choice.keys) in ([], ["question", name])


def test_choices_that_the_question_lists_are_not_repeated() -> None:
    write([row | {"question": ASKED} for row in rows_of({"choices": COLOURS}, FROM_0)])
    assert learnt() == ({ASKED}, COLOURS)


@pytest.mark.parametrize(
    ("others", "name"),
    [
        ({"tags": COLOURS}, "label"),
        ({"options": COLOURS}, "rating"),
        ({"answers": ["0", "1", "one"]}, "label"),
        (columns("sentence1", "sentence2"), "label"),
        (columns("a", "b", "c"), "answer"),
    ],
)
def test_ratings_amounts_and_classes_stay_as_they_are(others: dict[str, Any], name: str) -> None:
    write(rows_of(others, [0, 1], name))
    assert learnt("question", name) == ({"Which?"}, ["0", "1"])


@pytest.mark.parametrize("class_names", [False, True])
def test_the_number_of_a_class_counts_from_0(class_names: bool) -> None:
    features = {"answer": {"_type": "ClassLabel", "names": LETTERS}}
    table = pyarrow.Table.from_pylist(rows_of({"choices": COLOURS}, [1, 2]))
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    pyarrow.parquet.write_table(table.replace_schema_metadata(metadata), "data/rows.parquet")
    assert learnt(class_names=class_names) == ({ASKED}, ["B", "C"])
