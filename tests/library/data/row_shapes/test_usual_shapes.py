"""Runs read the usual nested shapes and layouts."""

import json
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest
from PIL import Image

from p2pdiloco.data.image_chat.detection import find_picture_folder, find_pictures
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tables.columns import Keys, choose_columns, choose_other_tables, with_keys
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.data.tokenizing.validation import Validation
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec
from tests.support.picture_chats import read_picture_chats

DATA = DataSpec(source="files", paths=("data",))
SPAN = {"text": "A", "answer_start": 3}
CHAT = [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "A"}]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def write(rows: list[Any], ending: str = "jsonl") -> None:
    path = Path(f"data/rows.{ending}")
    if ending == "parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif ending == "json":
        path.write_text(json.dumps({"version": 1, "data": rows}))
    else:
        path.write_text("\n".join(map(json.dumps, rows)))


def read(data: DataSpec = DATA) -> list[Any]:
    return list(read_records(data, Path(), DataReport()))


def drafted() -> list[list[str]]:
    tables = choose_other_tables(DataSurvey(DATA, Path()), {})
    data = DATA.model_copy(update={"other_tables": tuple(tables)})
    choice = choose_columns(DataSurvey(data, Path()), {}, wants_pairs=False, may_lack_header=True)
    assert choice.is_clear
    chats = read(with_keys(data, choice.keys))
    return [[each["content"] for each in chat.messages] for chat in chats]


@pytest.mark.parametrize("ending", ["jsonl", "json", "parquet"])
@pytest.mark.parametrize(
    ("row", "chat"),
    [
        (
            {"context": "S", "question": "Q", "answers": {"text": ["A"], "answer_start": [3]}},
            ["Q\n\nS", "A"],
        ),
        (
            {"paragraphs": [{"context": "S", "qas": [{"question": "Q", "answers": [SPAN]}]}]},
            ["Q\n\nS", "A"],
        ),
        ({"story": "S", "qas": [{"question": "Q", "answer": "A"}]}, ["Q\n\nS", "A"]),
        ({"instruction": "Q", "instances": [{"input": "S", "output": "A"}]}, ["Q\n\nS", "A"]),
        ({"question": "Q", "answer": ["A"]}, ["Q", "A"]),
        ({"question": "Q", "answers": {"text": ["A"], "start": [3]}}, ["Q", "A"]),
        ({"question": "Q", "answers": ["B", "A", "A"]}, ["Q", "A"]),
        ({"question": "Q", "answer": {"value": "A", "aliases": ["B"]}}, ["Q", "A"]),
        (
            {"story": "S", "questions": ["Q", "R"], "answers": {"input_text": ["A", "B"]}},
            ["S\n\nQ", "A", "R", "B"],
        ),
        (
            {"passage": "S", "question": "Q", "answers_spans": {"spans": ["A", "B"]}},
            ["Q\n\nS", "A, B"],
        ),
        (
            {"article": "S", "question": "Q", "options": ["x", "y"], "answer": "B"},
            ["Q\n\nS\n\nA. x\nB. y", "B"],
        ),
        (
            {"article": "S", "questions": ["Q"], "options": [["x", "y"]], "answers": ["B"]},
            ["Q\n\nS\n\nA. x\nB. y", "B"],
        ),
        (
            {"question": "Q", "choices": {"text": ["x"], "label": ["1"]}, "answerKey": "1"},
            ["Q\n\n1. x", "1"],
        ),
        (
            {"query": "Q", "passages": {"passage_text": ["S"], "url": ["u"]}, "answers": ["A"]},
            ["Q\n\nS", "A"],
        ),
        (
            {"question": "Q", "context": {"title": ["T"], "sentences": [["S"]]}, "answer": "A"},
            ["Q\n\nT\nS", "A"],
        ),
        (
            {"text": "S", "qa_pairs": [{"question": "Q", "answer": "A"}]},
            ["context: S\nquestion: Q", "A"],
        ),
        ({"description": "S", "faq": [{"q": "Q", "a": "A"}]}, ["Q\n\nS", "A"]),
        ({"context": "S", "qas": {"question": ["Q"], "answer": ["A"]}}, ["Q\n\nS", "A"]),
        ({"inputs": {"question": "Q"}, "outputs": {"answer": "A"}}, ["Q", "A"]),
        ({"conversation": [{"input": "Q", "output": "A"}] * 2}, ["Q", "A", "Q", "A"]),
        ({"texts": [{"user": "Q", "assistant": "A"}] * 2}, ["Q", "A", "Q", "A"]),
    ],
)
def test_nested_questions_keep_their_passage_and_answer(row: Any, chat: Any, ending: str) -> None:
    write([row, row], ending)
    assert drafted() == [chat, chat]


@pytest.mark.parametrize(
    "value",
    [
        ["A", "B"],
        {"text": "A"},
        [{"question": "Q", "answer": "A"}],
        {"answer": "A", "answer_type": "letter"},
        [{"text": "A", "span_start": 3, "label": "port"}],
    ],
)
def test_a_named_column_is_still_learnt_as_json(value: Any) -> None:
    write([{"question": "Q", "answers": value}])
    [chat] = read(with_keys(DATA, {"prompt_column": "question", "completion_column": "answers"}))
    assert json.loads(chat.messages[-1]["content"]) == value


@pytest.mark.parametrize(
    ("keys", "num_records"),
    [
        ({"prompt_column": "question", "completion_column": "answers"}, 1),
        ({"prompt_column": "context", "completion_column": "question"}, 3),
        ({"text_column": "context"}, 3),
    ],
)
def test_a_missing_answer_skips_only_a_row_that_learns_it(keys: Keys, num_records: int) -> None:
    spans = [{"text": texts, "answer_start": []} for texts in (["A"], [], [])]
    write([{"context": "S", "question": "Q", "answers": each} for each in spans])
    assert len(read(with_keys(DATA, keys))) == num_records


@pytest.mark.parametrize(
    "options",
    [
        {"answers": ["A", "B"], "gold": 1},
        {"answers": {"text": ["A", "B"], "correct": [0, 1]}},
        {"options": [{"answer": "A", "right": False}, {"answer": "B", "right": True}]},
        {"answers": [{"answer_id": 1, "text": "A", "score": -1}]},
    ],
)
def test_a_wrong_option_is_not_taken_for_the_answer(options: Any) -> None:
    write([{"question": "Q", **options}], "json")
    with pytest.raises(UserError):
        read()


def test_a_first_paragraph_without_questions_does_not_hide_the_others() -> None:
    questions = [{"question": "Q", "answers": [SPAN]}] * 2
    write([{"paragraphs": [{"context": "R", "qas": []}, {"context": "S", "qas": questions}]}])
    assert len(read()) == 2


def test_questions_do_not_inherit_another_table() -> None:
    write([{"images": [{"id": 7}] * 200, "annotations": [{"question": "Q", "answer": "A"}]}])
    report = DataReport()
    list(read_records(DATA, Path(), report))
    assert "images" not in report.roles
    assert "images" in report.unused_fields


def test_a_remark_and_its_calls_are_one_turn() -> None:
    call = {"role": "tool_call", "content": '{"name": "tide", "arguments": {}}'}
    write([{"messages": [*CHAT, call, call]}])
    _, answer = read()[0].messages
    assert (answer["content"], len(answer["tool_calls"])) == ("A", 2)


@pytest.mark.parametrize("is_filled", [True, False])
def test_only_nulls_that_a_table_has_added_are_removed(is_filled: bool) -> None:
    question = {**CHAT[0], "tool_calls": None} if is_filled else CHAT[0]
    call = {"name": "tide", "arguments": {"port": "North", "recipient": None}}
    result = {"role": "tool", "content": {"delay": None}}
    write([{"messages": [question, {"role": "assistant", "tool_calls": [call]}, result, CHAT[1]]}])
    assert "delay" in str(read()[0].messages)
    assert ("recipient" in str(read()[0].messages)) != is_filled


FILLED = {"port": "North", "recipient": None}
FILLED_CALL = {"role": "assistant", "tool_calls": [{"name": "tide", "arguments": FILLED}]}


@pytest.mark.parametrize(
    "messages",
    [
        [
            {"role": "user", "content": [{"type": "text", "text": "Q", "input": None}]},
            {"role": "assistant", "content": [{"type": "tool_use", "name": "t", "input": FILLED}]},
        ],
        [
            {"role": "user", "parts": [{"text": "Q", "functionCall": None}]},
            {"role": "model", "parts": [{"functionCall": {"name": "tide", "args": FILLED}}]},
        ],
        json.dumps([{**CHAT[0], "tool_calls": None}, FILLED_CALL]),
    ],
    ids=["Anthropic", "Gemini", "string"],
)
def test_added_nulls_are_removed_from_every_form_of_call(messages: Any) -> None:
    write([{"messages": messages}])
    [call] = read()[0].messages[-1]["tool_calls"]
    assert call["function"]["arguments"] == {"port": "North"}


@pytest.mark.parametrize("num_chats", [1, 100])
def test_a_table_and_chats_are_learnt_together(num_chats: int) -> None:
    write([{"messages": CHAT}] * num_chats)
    lines = [f"Ticket number {number},{'xy'[number % 2]}\n" for number in range(20)]
    Path("data/tickets.csv").write_text("text,label\n" + "".join(lines))
    assert [answer for _, answer in drafted()] == ["A"] * num_chats + ["x", "y"] * 10
    with pytest.raises(UserError):
        read(with_keys(DATA, {"prompt_column": "text", "completion_column": "misspelt"}))


@pytest.mark.parametrize("layout", ["classes", "captions", "project", "value", "lists"])
def test_pictures_are_learnt_in_their_usual_layouts(layout: str) -> None:
    rows: list[Any] = []
    for name in ("boat", "buoy"):
        path = Path("data", name, "0.png")
        path.parent.mkdir()
        Image.new("RGB", (8, 8)).save(path)
        answer = {"role": "assistant", "content": name}
        if layout == "captions":
            path.with_suffix(".txt").write_text(f"{name}\n", "utf-8-sig")
        elif layout == "project":
            rows.append({"messages": [CHAT[0], answer], "image": str(path)})
        elif layout == "value":
            part = {"type": "image_url", "value": f"{name}/0.png"}
            rows.append({"messages": [{"role": "user", "content": [part]}, answer]})
        elif layout == "lists":
            rows.append({"image": f"{name}/0.png", "captions": [name]})
    if rows:
        write(rows)
    survey = DataSurvey(DATA, Path())
    choice = find_pictures(survey) or find_picture_folder(survey)
    assert choice and choice.is_clear
    chats = read_picture_chats(with_keys(DATA, choice.keys), Path(), DataReport(), side_max=8)
    learnt = [(len(chat.pictures), chat.messages[-1]["content"]) for chat in chats]
    assert learnt == [(1, "boat"), (1, "buoy")]


def test_chats_may_be_the_validation_data_of_a_table() -> None:
    write([{"messages": CHAT}])
    keys: Keys = {"prompt_column": "text", "completion_column": "label", "eval_paths": ["data"]}
    assert Validation(with_keys(DATA, keys), Path()).leaves_out(read()[0], DataReport())


def test_a_document_with_questions_stays_a_document_unless_they_are_named() -> None:
    write([{"text": "S", "qa_pairs": [{"question": "Q", "answer": "A"}]}])
    assert [each.text for each in read()] == ["S"]


def test_questions_that_are_the_output_for_a_text_are_learnt_as_json() -> None:
    questions = [{"question": "Q", "answer": "A"}]
    write([{"text": "S", "output": questions}])
    assert drafted() == [["S", json.dumps(questions)]]


def test_a_question_about_a_picture_keeps_its_options() -> None:
    Image.new("RGB", (8, 8)).save("data/0.png")
    write([{"image": "0.png", "question": "Which?", "choices": ["boat", "buoy"], "answer": "B"}])
    choice = find_pictures(DataSurvey(DATA, Path()))
    assert choice and choice.is_clear
    [chat] = read_picture_chats(with_keys(DATA, choice.keys), Path(), DataReport(), side_max=8)
    assert "A. boat\nB. buoy" in str(chat.messages[0]["content"])


@pytest.mark.parametrize(
    ("options", "lines"),
    [(["E. coli", "S. aureus"], "A. E. coli\nB. S. aureus"), (["A) x", "B) y"], "A) x\nB) y")],
)
def test_initials_are_not_taken_for_labels(options: list[str], lines: str) -> None:
    write([{"question": "Q", "options": options, "answer": "B"}])
    assert drafted() == [[f"Q\n\n{lines}", "B"]]


def test_captions_that_are_not_learnt_do_not_repeat_their_row() -> None:
    write([{"body": "S", "image": "0.png", "captions": ["x", "y"]}])
    assert len(read(with_keys(DATA, {"text_column": "body"}))) == 1


@pytest.mark.parametrize("ending", ["jsonl", "parquet"])
def test_a_number_can_say_which_chat_a_row_belongs_to(ending: str) -> None:
    write([{"conversation_id": 7, "question": "Q", "answer": "A"}], ending)
    assert read()[0].subjects == ("7",)


def pictures_learnt(*paths: str) -> tuple[list[object], DataReport]:
    """Returns the answers for a folder of these files. A text file holds the word "caption"."""
    for path in map(Path("data").joinpath, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".png":
            Image.new("RGB", (8, 8)).save(path)
        else:
            path.write_text("caption")
    report = DataReport()
    choice = find_picture_folder(DataSurvey(DATA, Path()))
    if choice is None:
        return [], report
    chats = read_picture_chats(with_keys(DATA, choice.keys), Path(), report, side_max=8)
    return [chat.messages[-1]["content"] for chat in chats], report


@pytest.mark.parametrize("other", ["val/boat/0.png", "test/0.png"])
def test_only_the_training_split_of_class_folders_is_learnt(other: str) -> None:
    answers, report = pictures_learnt("train/boat/0.png", "train/buoy/0.png", other)
    assert answers == ["boat", "buoy"]
    assert report.other_splits and not report.warnings


def test_splits_are_not_learnt_as_classes() -> None:
    assert pictures_learnt("train/0.png", "val/0.png")[0] == []


def test_a_class_may_be_called_train() -> None:
    assert pictures_learnt("boat/0.png", "train/0.png")[0] == ["boat", "train"]


def test_classes_within_other_folders_are_not_guessed() -> None:
    assert pictures_learnt("boat/monday/0.png", "buoy/friday/0.png")[0] == []


@pytest.mark.parametrize("text", ["captions/0.txt", "images/0.gt.txt"])
def test_a_caption_is_found_in_its_other_usual_places(text: str) -> None:
    assert pictures_learnt("images/0.png", text)[0] == ["caption"]


def test_an_object_is_learnt_as_json_only_if_named_and_that_is_counted() -> None:
    write([{"question": "Q", "answer": {"port": "North", "hour": 12}}])
    with pytest.raises(UserError, match="--completion-column answer learns it as JSON"):
        read()
    report = DataReport()
    data = with_keys(DATA, {"prompt_column": "question", "completion_column": "answer"})
    list(read_records(data, Path(), report))
    assert list(report.changed) == ["column answer is written as JSON"]
    assert not report.warnings


def warnings() -> str:
    report = DataReport()
    list(read_records(DATA, Path(), report))
    return str(list(report.warnings))


def test_replies_are_not_learnt_without_their_question() -> None:
    write([{"question": "Q", "answers": [{"text": "A", "score": 3}]}] * 2)
    with pytest.raises(UserError, match="without the question beside it"):
        list(read_records(DATA, Path(), DataReport()))


def test_a_null_argument_that_no_tool_declares_is_removed() -> None:
    tools = [{"name": "tide", "parameters": {"properties": {"port": {"type": "string"}}}}]
    write([{"messages": [CHAT[0], FILLED_CALL], "tools": tools}])
    [call] = read()[0].messages[-1]["tool_calls"]
    assert call["function"]["arguments"] == {"port": "North"}
