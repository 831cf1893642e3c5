"""A new run splits the long chats of its owner and its members, and says so."""

import json
from pathlib import Path

import pytest
from tiny_checkpoint import tiny_model, write_checkpoint
from token_builders import turns

from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.provision.tokenize_process import update_shards
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.owner.preflight.report import Report
from p2pdiloco_daemon.owner.preflight.summary import summary_rows

NEW = ["new", "run.toml", "--model", "base", "--adapter", "lora"]


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_checkpoint(Path("base"), tiny_model(max_position_embeddings=1024))
    for name, num_chats in (("chats", 3), ("other", 2)):
        chats = [turns(*[f"{name} {number}?", "z" * 100] * 20) for number in range(num_chats)]
        rows = [json.dumps({"messages": chat}) for chat in chats]
        Path(f"{name}.jsonl").write_text("\n".join(rows))


def test_the_report_and_the_summary_say_what_was_split(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*NEW, "--data", "chats.jsonl", "--eval-data", "other.jsonl"]) == 0
    assert "which splits some chats" in capsys.readouterr().out
    draft = with_defaults(read_spec_file(Path("run.toml")))
    checked = try_draft(CheckRequest(draft=draft, directory=Path("first")))
    report = Report.model_validate_json(checked.report.model_dump_json())
    data = report.data
    assert data and data.validation_files
    assert data.validation_files.long_chats.num_pieces == data.num_held_out
    rows = summary_rows(report, read_spec_file(Path("run.toml")))
    examples = f"{data.num_examples} examples"
    assert rows["split"] == f"3 long chats into {examples}; 60 of 60 answers are whole"
    assert rows["data"].startswith(f"{examples} from 3 chats")
    assert rows["data"].endswith("more from 2 chats are held out")
    assert "--max-length" not in "".join(report.warnings)


@pytest.mark.parametrize(("num_answers", "epochs"), [(2, 20), (1000, 3)])
def test_one_huge_chat_is_not_repeated_like_small_data(num_answers: int, epochs: int) -> None:
    chat = turns(*["Why?", "z" * 500] * num_answers)
    Path("one.jsonl").write_text(json.dumps({"messages": chat}))
    assert main([*NEW, "--data", "one.jsonl"]) == 0
    assert read_spec_file(Path("run.toml")).end.epochs == epochs


def test_a_members_own_chats_are_split(tmp_path: Path) -> None:
    assert main([*NEW, "--own-data", "--task", "chat"]) == 0
    run = with_defaults(read_spec_file(Path("run.toml")))
    local = {"paths": (str(tmp_path / "chats.jsonl"),), "tokenizer": "base"}
    data = run.data.model_copy(update=local)
    lines = update_shards(data, "chat", RunFiles(tmp_path / "node"), lambda _done, _total: None)
    assert any(line.endswith("60 of 60 answers are whole") for line in lines)
