"""`join --data` reads what `train --data` reads, whatever columns the owner has."""

import json
from pathlib import Path
from typing import Any

import pytest
from PIL import Image
from tiny_checkpoint import write_checkpoint

from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.definitions.pictures import PICTURES
from p2pdiloco_daemon.cli.join import parse_options
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.own_columns import own_data_spec
from p2pdiloco_daemon.member.provision.tokenize_process import update_shards

ROWS = [(f"Look into request {n}", ("cards", "bills", "tech")[n % 3]) for n in range(12)]
BODY = "".join(f"{question},{answer}\n" for question, answer in ROWS)
CHATS = [[{"role": "user", "content": q}, {"role": "assistant", "content": a}] for q, a in ROWS]
FILES = {
    "same.csv": f"text,category\n{BODY}",
    "other.csv": f"Message,Intent\n{BODY}".replace(",", ";"),
    "answers.jsonl": "\n".join(json.dumps({"question": q, "answer": a}) for q, a in ROWS),
    "chats.jsonl": "\n".join(json.dumps({"messages": chat}) for chat in CHATS),
}
LABELS = {"prompt_column": "text", "completion_column": "category", "labelled": True}
UNCLEAR = "one,two,three\n" + "".join(f"first {n},second {n},third {n}\n" for n in range(12))


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> DataSpec:
    base = write_checkpoint(tmp_path_factory.mktemp("owner") / "base")
    return DataSpec(source="own", tokenizer=str(base))


def shown(run: DataSpec, path: Path, text: str, flags: str = "", kind: str = "chat") -> str:
    if not path.exists():
        path.write_text(text)
    data = run.model_copy(update={"paths": (str(path),)})
    files = RunFiles.in_directory(path.parent)
    settings = parse_options(flags.split()).set
    return "\n".join(update_shards(data, kind, files, lambda *_: None, settings))


@pytest.mark.parametrize("owners", [{}, LABELS, {"messages_column": "dialogue"}], ids=str)
@pytest.mark.parametrize("name", FILES)
def test_any_usual_file_is_read_and_shown(
    run: DataSpec, tmp_path: Path, name: str, owners: dict[str, Any]
) -> None:
    lines = shown(run.model_copy(update=owners), tmp_path / name, FILES[name])
    *_, reads, learns, counts = lines.splitlines()
    assert reads.startswith("reads: ") and "Look into request 0" in reads
    assert learns.startswith("learns: ") and '"cards' in learns
    assert counts.startswith("12 examples")


def test_unclear_columns_are_listed_unless_the_run_names_them(
    run: DataSpec, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=r"(?s)3. three.*--prompt-column"):
        shown(run, tmp_path / "mine.csv", UNCLEAR)
    named = run.model_copy(update={"prompt_column": "three", "completion_column": "one"})
    lines = shown(named, tmp_path / "mine.csv", UNCLEAR)
    assert "learns: column one" in lines and "left out: two" in lines


def test_a_members_options_outrank_the_runs_and_renew_the_shards(
    run: DataSpec, tmp_path: Path
) -> None:
    run = run.model_copy(update={"prompt_column": "three", "completion_column": "one"})
    path = tmp_path / "mine.csv"
    shown(run, path, UNCLEAR)
    flags = "--prompt-column one two --completion-column three --system Sort."
    lines = shown(run, path, UNCLEAR, flags)
    assert "reads: columns one, two" in lines and '"third 0' in lines and "Sort." in lines
    assert "not tokenized again" in shown(run, path, UNCLEAR, flags)


def test_a_member_holds_out_its_test_rows_and_accepts_its_own_losses(
    run: DataSpec, tmp_path: Path
) -> None:
    run = run.model_copy(update={"skip_bad_rows": True})
    text = "question,answer,split\n" + BODY.replace("\n", ",train\n") + "Why?,,train\nHow?,So.,test"
    with pytest.raises(UserError, match=r"(?s)line 14: column answer is empty.*--skip-bad-rows"):
        shown(run, tmp_path / "mine.csv", text)
    counts = shown(run, tmp_path / "mine.csv", text, "--skip-bad-rows").splitlines()[-1]
    assert counts.startswith("12 examples") and counts.endswith("1 held out")


def test_a_table_without_a_header_is_read_whole(run: DataSpec, tmp_path: Path) -> None:
    assert "12 examples" in shown(run, tmp_path / "mine.csv", BODY, "--no-header")


def test_pairs_are_read_from_a_members_own_columns(run: DataSpec, tmp_path: Path) -> None:
    flags = "--prompt-column one --chosen-column three --rejected-column two"
    assert 'answers such as "third 0' in shown(run, tmp_path / "mine.csv", UNCLEAR, flags, "dpo")


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ("--completion-column four", "no column 'four'"),
        ("--set data.header=perhaps", "data.header: "),
        ("--set data.label_column=one", "no use for data.label_column"),
    ],
)
def test_a_wrong_option_is_named(run: DataSpec, tmp_path: Path, flags: str, words: str) -> None:
    with pytest.raises(UserError, match=words):
        shown(run, tmp_path / "mine.csv", UNCLEAR, flags)


def test_a_member_cannot_change_what_all_must_share(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse_options(["--set", "data.tokenizer=bytes"])
    assert "a member can set" in capsys.readouterr().err


def test_the_options_last_until_other_data_is_named() -> None:
    given = parse_options(["--data=a.csv", "--no-header", "--system", "Say a=b."])
    saved, _ = JoinOptions.from_saved(given.to_saved())
    assert parse_options([]).merged(saved).set == given.set == parse_options(given.to_argv()).set
    assert not parse_options(["--data=b.csv"]).merged(saved).set


def test_pictures_are_read_from_a_members_own_columns(tmp_path: Path) -> None:
    Image.linear_gradient("L").save(tmp_path / "ramp.png")
    table = tmp_path / "mine.csv"
    table.write_text("photo,caption\nramp.png,A grey ramp\n")
    run = DataSpec(source="own", paths=(str(table),), image_column="scan", completion_column="kind")
    data, _ = own_data_spec(run, PICTURES, ())
    assert (data.image_column, data.completion_column) == ("photo", "caption")
