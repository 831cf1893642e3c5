"""Each command shows the first example where the reader has interpreted the rows."""

import json
from pathlib import Path
from typing import Any

import pytest
from tiny_checkpoint import tiny_model, write_checkpoint

from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.provision.tokenize_process import update_shards
from p2pdiloco_daemon.owner.preflight.report import Report
from p2pdiloco_daemon.owner.preflight.summary import summary_rows, summary_warnings

NEW = ["new", "run.toml", "--model", "base", "--adapter", "lora", "--data", "rows.jsonl"]
MMLU = {"question": "Which?", "choices": ["red", "blue"], "answer": 0}


def chat_with(result: object) -> dict[str, Any]:
    messages = [("user", "Which?"), ("assistant", "Wait."), ("tool", result), ("assistant", "Red.")]
    return {"messages": [{"role": role, "content": content} for role, content in messages]}


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_checkpoint(Path("base"), tiny_model(max_position_embeddings=1024))


def write(row: object) -> None:
    Path("rows.jsonl").write_text(f"{json.dumps(row)}\n" * 3)


@pytest.mark.parametrize(
    ("row", "change", "text"),
    [
        (MMLU, "choices are shown with their marks", r"Which?\n\nA. red\nB. blue"),
        (chat_with({"hull": "red"}), "result is written as JSON", '{"hull": "red"}'),
        (chat_with({"type": "text", "text": "hull", "size": 3}), "parts of a message", "hull"),
        (chat_with([{"type": "text", "text": "hull", "size": 3}]), "content[].size", "hull"),
    ],
)
def test_new_shows_how_a_row_was_interpreted(
    row: object, change: str, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write(row)
    assert main(NEW) == 0
    said = capsys.readouterr().out
    assert change in said
    assert text in said


def test_new_shows_no_example_of_an_ordinary_chat(capsys: pytest.CaptureFixture[str]) -> None:
    write(chat_with("red"))
    assert main(NEW) == 0
    assert "learns:" not in capsys.readouterr().out


@pytest.mark.slow
def test_the_summary_shows_the_example_with_its_marks(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write(MMLU | {"question": "Which boat? " * 12})
    assert main(NEW) == 0
    assert "warning" not in capsys.readouterr().out
    assert main(["check", "run.toml", "--json"]) == 0
    report = Report.model_validate_json(capsys.readouterr().out)
    rows = summary_rows(report, read_spec_file(Path("run.toml")))
    assert "choices are shown with their marks" in rows["changed"]
    assert "teaches" not in rows
    assert "Which boat? " * 12 + r"\n\nA. red\nB. blue" in rows["example"]
    assert "choices" not in "".join(summary_warnings(report))


def test_a_member_sees_the_tools_result_in_its_own_example(tmp_path: Path) -> None:
    write(chat_with({"hull": "red"}))
    assert main([*NEW, "--own-data"]) == 0
    run = with_defaults(read_spec_file(Path("run.toml")))
    local = {"paths": (str(tmp_path / "rows.jsonl"),), "tokenizer": "base"}
    data = run.data.model_copy(update=local)
    lines = update_shards(data, "chat", RunFiles(tmp_path / "node"), lambda _done, _total: None)
    [example] = [line for line in lines if line.startswith("example: ")]
    assert '{"hull": "red"}' in example


@pytest.mark.slow
def test_the_summary_says_what_documents_teach(capsys: pytest.CaptureFixture[str]) -> None:
    write({"text": "The harbour opens at six, and closes at ten. " * 20})
    assert main(NEW) == 0
    capsys.readouterr()
    assert main(["check", "run.toml", "--json"]) == 0
    report = Report.model_validate_json(capsys.readouterr().out)
    rows = summary_rows(report, read_spec_file(Path("run.toml")))
    assert "not to answer questions" in rows["teaches"]
