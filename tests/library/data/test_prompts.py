import gzip
import json
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from pyarrow import parquet
from token_builders import chatml, small_tokenizer, turns

from p2pdiloco.data.chat.rendering import template_marks
from p2pdiloco.data.prompts import ROW_BYTES_MAX, TaskUse, read_prompts, require_whole_questions
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import MODEL_PROMPT, MODEL_TOOLS, Conversation, DataReport, PromptRow
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

ROWS = [{"prompt": "Größe?", "size": "3"}, {"prompt": "Höhe?", "size": "4"}]
LINES = "".join(f"{json.dumps(row)}\n" for row in ROWS)
MESSAGES = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Hi"}]


def read(path: Path, report: DataReport | None = None, **keys: bool) -> list[PromptRow]:
    return list(read_prompts(path.name, DataSpec(**keys), path.parent, report or DataReport()))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl", LINES.encode()),
        ("a.jsonl.gz", gzip.compress(LINES.encode())),
        ("a.json", json.dumps({"data": ROWS}, indent=1).encode()),
        ("a.csv", "Prompt;Size\r\nGröße?;3\r\nHöhe?;4\r\n".encode("utf-16")),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_every_format_gives_the_same_rows(tmp_path: Path, name: str, content: bytes) -> None:
    (tmp_path / name).write_bytes(content)
    assert read(tmp_path / name) == ROWS


def test_parquet_keeps_every_column_with_its_name_and_type(tmp_path: Path) -> None:
    rows = [{"prompt": MESSAGES, "Targets": [1, 2]}]
    parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet")
    assert read(tmp_path / "a.parquet") == rows


def test_a_text_file_has_a_prompt_on_each_line(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("One?\n\nTwo?")
    assert read(tmp_path / "a.txt") == [{"prompt": "One?"}, {"prompt": "Two?"}]


def test_bad_rows_are_skipped_and_reported(tmp_path: Path) -> None:
    bad = [{"prompt": " "}, {"prompt": [{"role": "x"}]}, {"prompt": "x" * ROW_BYTES_MAX}]
    (tmp_path / "a.jsonl").write_text(2 * LINES + "\n".join(map(json.dumps, bad)))
    assert read(tmp_path / "a.jsonl", report := DataReport(), skip_bad_rows=True) == 2 * ROWS
    assert len(report.skipped) == len(bad)
    with pytest.raises(UserError, match=r"(?s)prompt is empty.*--skip-bad-rows"):
        read(tmp_path / "a.jsonl")


@pytest.mark.parametrize(("name", "text"), [("a.jsonl", '{"ask": "1"}'), ("a.csv", "ask,b\n1,2")])
def test_a_file_without_prompts_is_refused(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(UserError, match=r"columns \(ask.*--text-column"):
        read(tmp_path / name)


def task_of(folder: Path, row: object, use: TaskUse | None = None, **keys: Any) -> PromptRow:
    (folder / "a.jsonl").write_text(json.dumps(row) + "\n")
    report = DataReport()
    [task] = read_prompts("a.jsonl", DataSpec(**keys), folder, report, use or TaskUse())
    assert report.problems() == []
    return task


TOOL = {"name": "f", "parameters": {}}


@pytest.mark.parametrize(
    ("row", "keys"),
    [
        ({"messages": [*MESSAGES, {"role": "assistant", "content": "Ho"}], "tools": [TOOL]}, {}),
        ({"system": "S", "messages": turns("Q", "A", "R", "B"), "level": 2}, {}),
        ({"conversations": [{"from": "human", "value": "Q"}, {"from": "gpt", "value": "A"}]}, {}),
        ({"system": "S", "prompt": "Q", "context": "C", "answer": "A"}, {}),
        ({"Instruction": "Q", "Input": "C", "Output": "A", "history": [["P", "B"]]}, {}),
        ({"prompt": turns("Q"), "completion": "A", "system_prompt": "S"}, {}),
        ({"problem": "Q", "solution": "A"}, {}),
        ({"question": "Q", "choices": ["red", "blue"], "answer": "B"}, {}),
        ({"context": "C", "question": "Q", "answers": {"text": ["A"], "answer_start": [0]}}, {}),
        ({"a": "Q", "b": "R", "c": "A"}, {"prompt_column": ("a", "b"), "completion_column": "c"}),
        ({"talk": turns("Q", "A"), "question": "Other"}, {"messages_column": "talk"}),
    ],
)
def test_a_task_is_the_row_of_sft_up_to_its_answer_with_all_columns(
    tmp_path: Path, row: PromptRow, keys: dict[str, Any]
) -> None:
    task = task_of(tmp_path, row, **keys)
    data = DataSpec(source="files", paths=("a.jsonl",), **keys)
    [chat] = read_records(data, tmp_path, DataReport())
    assert isinstance(chat, Conversation)
    asked = task.get(MODEL_PROMPT, task["prompt"])
    assert (turns(asked) if isinstance(asked, str) else asked) == chat.messages[:-1]
    assert task.get(MODEL_TOOLS) == chat.tools
    assert {name: task[name] for name in row} == row


@pytest.mark.parametrize("row", [{"messages": MESSAGES, "answer": 2}, MESSAGES])
def test_a_chat_needs_no_answer(tmp_path: Path, row: object) -> None:
    assert task_of(tmp_path, row)["prompt"] == MESSAGES


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": MESSAGES, "instruction": "Q", "messages": turns("Q", "A"), "input": "C"},
        {"prompt": turns("Q", "Step one:")},
        {"prompt": "Q", "label": False, "weight": 0},
        {"prompt": "Q", "tests": [{"input": "1", "output": "2"}, {"input": "3", "output": "4"}]},
    ],
)
def test_a_row_for_trl_stays_as_it_is(tmp_path: Path, row: PromptRow) -> None:
    assert task_of(tmp_path, row) == row


@pytest.mark.parametrize(
    ("names", "unseen"),
    [
        ("question article answer", "article"),
        ("problem table ground_truth", "table"),
        ("question context answer", ""),
        ("question context ground_truth", ""),
        ("question explanation answer", ""),
        ("question ground_truth", ""),
        ("prompt article answer", ""),
    ],
)
def test_no_part_of_a_question_goes_missing(tmp_path: Path, names: str, unseen: str) -> None:
    rows = [{name: f"The {name} of {n}." for name in names.split()} for n in range(9)]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    question = names.split()[0]
    if unseen:
        with pytest.raises(UserError, match=f"--prompt-column {question} {unseen} .*--text-column"):
            require_whole_questions("a.jsonl", DataSpec(), tmp_path)
    require_whole_questions(
        "a.jsonl", DataSpec(text_column=question) if unseen else DataSpec(), tmp_path
    )
    read(tmp_path / "a.jsonl", report := DataReport())
    assert report.columns_with("input") == [question, *["context"] * ("context" in names)]
    assert report.columns_with("reward")[-1] == names.split()[-1]


def test_a_named_question_gets_no_context(tmp_path: Path) -> None:
    row = {"prompt": "Q", "input": "secret"}
    assert task_of(tmp_path, row, text_column="prompt") == row


def test_an_environment_decides_what_the_model_sees_of_its_row(tmp_path: Path) -> None:
    row = {"question": "secret", "cases": [{"input": "1"}]}
    assert task_of(tmp_path, row, TaskUse(needs_prompt=False)) == row


def test_a_format_without_messages_gets_one_text(tmp_path: Path) -> None:
    row = {"system": "S", "prompt": "Q", "context": "C"}
    assert task_of(tmp_path, row, TaskUse(takes_messages=False))[MODEL_PROMPT] == "S\n\nQ\n\nC"


def test_nothing_is_added_to_a_rendered_prompt(tmp_path: Path) -> None:
    row = {"system": "S", "prompt": "<go>user\nQ C<end>\n<go>assistant\n", "context": "C"}
    use = TaskUse(template=template_marks(small_tokenizer(chatml())))
    assert task_of(tmp_path, row, use) == row
    in_messages = {"system": "S", "prompt": turns(row["prompt"])}
    assert task_of(tmp_path, in_messages, use) == in_messages
    with pytest.raises(UserError, match="already in the chat template"):
        task_of(tmp_path, {"messages": turns(row["prompt"], "A", "R")}, use)
