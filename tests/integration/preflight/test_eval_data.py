"""`--eval-data`, from `new` through the signed run to the export."""

import asyncio
import json
from pathlib import Path

import pytest
from exporting import Member
from tiny_checkpoint import write_checkpoint

from p2pdiloco.errors import UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import parse_spec, read_spec_file
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight.signing import prepare_run
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

LORA = ("--model", "base", "--data", "chats.jsonl", "--adapter", "lora")


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_checkpoint(Path("base"))
    write_rows(Path("chats.jsonl"), "trained", 40)
    write_rows(Path("val.jsonl"), "withheld", 7)


def write_rows(path: Path, word: str, count: int) -> None:
    rows = ({"question": f"{word} question {n}", "answer": f"{word} answer"} for n in range(count))
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def draft_of(*options: str, file: str = "run.toml") -> RunSpec:
    assert main(["new", file, *options]) == 0
    return with_defaults(read_spec_file(Path(file)))


@pytest.mark.slow
def test_the_report_says_what_is_held_out_and_members_need_not_know_the_key() -> None:
    draft, key, lines = draft_of(*LORA, "--eval-data", "val.jsonl"), Identity.generate(), []
    signed = asyncio.run(
        prepare_run(draft, key, Path("first"), on_checked=lambda r: lines.extend(r.lines()))
    )
    report = "\n".join(lines)
    assert "40 examples to train on, 7 held out" in report
    assert "held out: 7 examples in data.eval_paths, and nothing of the training data" in report
    assert "held out: read: JSON Lines in UTF-8, columns question and answer: val.jsonl" in report
    assert b'"eval_paths":[]' in signed.spec_bytes
    assert asyncio.run(prepare_run(draft, key, Path("first"))) == signed
    with pytest.raises(UserError, match=r"data\.eval_paths: the run .*val\.jsonl"):
        asyncio.run(prepare_run(draft_of(*LORA, file="other/run.toml"), key, Path("first")))


def test_an_export_has_no_training_or_held_out_data() -> None:
    for name in ("chats.jsonl", "val.jsonl"):
        Path(name).rename(f"base/{name}")
    options = ("--data", "base/chats.jsonl", "--eval-data", "base/val.jsonl")
    member = Member(draft_of("--model", "base", *options), Path.cwd())
    texts = [member.task.tokenizer.decode(example.tokens) for example in member.task.held_out]
    assert len(texts) == 7 and all("withheld question" in text for text in texts)
    export_checkpoint(member.directory, Path("out"))
    assert "nats" in Path("out/README.md").read_text()
    for content in (path.read_bytes() for path in Path("out").rglob("*") if path.is_file()):
        for word in (b"trained", b"withheld"):
            assert word + b" question" not in content and word + b" answer" not in content


def test_paths_are_written_relative_to_the_spec() -> None:
    options = ("--eval-data", "val.jsonl", "--eval-data", "chats.*")
    assert draft_of(*options, file="a/run.toml").data.eval_paths == ("../val.jsonl", "../chats.*")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--eval-data", "some/dataset"), "--eval-data some/dataset: no such file"),
        (("--own-data",), "cannot be combined with --own-data"),
        (("--task", "vision", "--data", "base"), "not for vision"),
        (("--model", "base", "--code", "val.jsonl"), "not for RL"),
    ],
)
def test_new_refuses_it_where_it_cannot_work(
    options: tuple[str, ...], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["new", "run.toml", "--eval-data", "val.jsonl", *options]) == 2
    assert words in capsys.readouterr().err and not Path("run.toml").exists()


@pytest.mark.parametrize(
    "keys",
    [
        'data.source = "own"',
        'task = "vision"\nmodel.preset = "tiny-vit"\ndata.source = "files"\ndata.paths = ["a"]',
        "[rl]",
    ],
)
def test_so_does_a_spec_file(keys: str) -> None:
    with pytest.raises(UserError, match="eval_paths"):
        parse_spec(f'name = "a"\ndata.eval_paths = ["val.jsonl"]\n{keys}', "run.toml")
