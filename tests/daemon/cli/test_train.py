"""`train` finds its run again, and two runs never share a file, a directory or a port."""

import asyncio
import shutil
from operator import attrgetter
from pathlib import Path
from unittest.mock import Mock

import pytest
from command_lines import run_command, train_options
from costly_cases import exhaustive
from tiny_checkpoint import write_checkpoint

from p2pdiloco.errors import UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight.launch import Hardware
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.layout import LEARNER_OPTIONS_FILE
from p2pdiloco_daemon.workflows.train import job as train_job
from p2pdiloco_daemon.workflows.train.spec import spec_file_for

JOB = "--model base --data chats.jsonl"


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_checkpoint(tmp_path_factory.mktemp("checkpoint"))


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, checkpoint: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    for model in ("base", "other"):
        shutil.copytree(checkpoint, model)
    Path("more").mkdir()
    for data in ("chats.jsonl", "more/chats.jsonl", "Meine Gespräche.v2.jsonl", "会话.jsonl"):
        Path(data).write_text('{"question": "Why?", "answer": "Because."}\n' * 100)


def spec_file(line: str, *more: str) -> str:
    return str(spec_file_for(train_options(["train", *line.split(), *more])))


def remember(directory: Path, *words: str) -> None:
    """Stores the options of an earlier start's learner."""
    (directory / LEARNER_OPTIONS_FILE).parent.mkdir(exist_ok=True)
    remember_options(directory, words, LEARNER_OPTIONS_FILE)


def test_a_pretrained_model_gets_an_adapter_and_an_end() -> None:
    draft = read_spec_file(Path(spec_file(JOB)))
    assert (draft.name, bool(draft.adapter), draft.end.epochs) == ("chats", True, 3)
    assert read_spec_file(Path(spec_file(f"{JOB} --adapter none"))).adapter is None
    assert read_spec_file(Path(spec_file("--data chats.jsonl"))).end.epochs == 3


@pytest.mark.parametrize(
    ("data", "file"),
    [("Meine Gespräche.v2.jsonl", "meine-gesprache.toml"), ("会话.jsonl", "run.toml")],
)
def test_any_name_of_the_data_names_a_run(data: str, file: str) -> None:
    assert spec_file("--model base --data", data) == file


@pytest.mark.parametrize("job", [JOB, "--data chats.jsonl"])
@pytest.mark.parametrize(
    ("friends", "epochs"), [("", None), ("--invite a", 3), ("--wait-for 2", 3)]
)
def test_own_data_gets_an_end_if_friends_are_expected_and_resumes_either_way(
    job: str, friends: str, epochs: int | None
) -> None:
    file = spec_file(f"{job} --own-data {friends}")
    assert read_spec_file(Path(file)).end.epochs == epochs
    assert spec_file(f"{job} --own-data") == spec_file(f"{job} --own-data --invite a") == file


@pytest.mark.parametrize("job", [JOB, "--data chats.jsonl"])
def test_naming_the_epochs_does_not_resume_a_run_without_an_end(job: str) -> None:
    assert spec_file(f"{job} --own-data") != spec_file(f"{job} --own-data --epochs 3")


def test_gossip_gets_no_end_that_could_come_before_an_invited_friend() -> None:
    file = spec_file(f"{JOB} --own-data --invite a --strategy gossip")
    assert read_spec_file(Path(file)).end.epochs is None


def test_private_data_names_the_file_but_not_the_run() -> None:
    job = f"{JOB} --own-data"
    files = [spec_file(line) for line in (job, job, "chats.toml --seed 1")]
    assert files == ["chats.toml", "chats.toml", "chats-2.toml"]
    assert {read_spec_file(Path(file)).name for file in files} == {"own-data"}


@pytest.mark.parametrize(
    "again",
    [
        JOB,
        "--data ./chats.jsonl --model base/ --adapter LoRA --epochs 3",
        f"{JOB} --invite anna --device cpu --port 9 --wait-for 2",
        f"chats.toml {JOB}",
        "chats.toml",
        "chats.toml --seed 0 --lr 0.1",
        f"{JOB} --rank 8",
    ],
)
def test_the_same_job_finds_its_file_even_if_that_was_tuned(again: str) -> None:
    path = Path(spec_file(JOB))
    path.write_text(
        tuned := path.read_text().replace("learning_rate = 0.002", "learning_rate = 0.1")
    )
    assert "0.1" in tuned and spec_file(again) == "chats.toml"
    assert path.read_text() == tuned and len(list(Path().glob("*.key"))) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "other",
    [
        "--model other --data chats.jsonl",
        "--model base --data more/chats.jsonl",
        f"{JOB} --lr 1e-4",
        f"{JOB} --set end.tokens=900",
        exhaustive(f"{JOB} --epochs 1"),
        exhaustive(f"{JOB} --epochs 5"),
        exhaustive(f"{JOB} --adapter none"),
        exhaustive(f"{JOB} --max-tokens 1k"),
        exhaustive(f"{JOB} --system Hi"),
        exhaustive(f"{JOB} --max-length 64"),
        exhaustive(f"{JOB} --text-column answer"),
    ],
)
def test_another_job_gets_another_file_and_both_are_found_again(
    other: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert [spec_file(line) for line in (JOB, other) * 2] == ["chats.toml", "chats-2.toml"] * 2
    assert "chats.toml describes another run" in capsys.readouterr().out
    assert spec_file(f"chats.toml {other}") == "chats-2.toml"
    assert [spec_file(f"b.toml {line}") for line in (other, JOB)] == ["b.toml", "b-2.toml"]


def test_options_that_forget_the_files_model_do_not_train_from_scratch() -> None:
    with pytest.raises(UserError, match=r"resume that one: p2pdiloco train chats\.toml"):
        spec_file(f"{spec_file(JOB)} --data more")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "key", "value"),
    [
        ("--learning_rate 2e-4", "inner.learning_rate", 2e-4),
        ("--lora_r 32", "adapter.rank", 32),
        ("--per-device-train-batch-size 6", "inner.batch_size", 6),
        ("--max-seq-length 96", "data.sequence_length", 96),
        ("--seed 7", "seed", 7),
        ("--strategy Gossip", "sync.strategy", "gossip"),
        ("--pacing calibrated", "sync.pacing", "calibrated"),
        ("--pacing Calibrated", "sync.slack_steps", 3),
        ("--num_train_epochs 0.5", "end.epochs", 0.5),
        ("--end-tokens 5k", "end.tokens", 5000),
        ("--set adapter.targets=[q_proj,v_proj]", "adapter.targets", ("q_proj", "v_proj")),
        ("--set inner.autoscale=False", "inner.autoscale", False),
        ("--set inner.schedule=constant", "inner.schedule", "constant"),
    ],
)
def test_an_option_sets_its_key_of_a_new_job_or_of_a_copy_of_a_file(
    options: str, key: str, value: object
) -> None:
    before = Path(spec_file(JOB)).read_text()
    for job, file in (("chats.toml", "chats-2.toml"), (f"b.toml {JOB}", "b.toml")) * 2:
        assert spec_file(f"{job} {options}") == file
        assert attrgetter(key)(with_defaults(read_spec_file(Path(file)))) == value
    assert Path("chats.toml").read_text() == before


@pytest.mark.parametrize("job", [JOB, "chats.toml", f"chats.toml {JOB}"])
def test_a_file_with_a_retired_key_is_found_again_and_left_as_it_is(
    job: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file = Path(spec_file(JOB))
    text = f'defaults = "0.8"\n{file.read_text()}'
    file.write_text(text)
    assert spec_file(job) == str(file) and file.read_text() == text
    assert capsys.readouterr().err.count("this release ignores defaults") == 1


@pytest.mark.parametrize("name", ["chats.toml", "chats.key"])
def test_a_persons_own_file_of_that_name_is_left_alone(name: str) -> None:
    Path(name).write_text("mine")
    assert (spec_file(JOB), Path(name).read_text()) == ("chats-2.toml", "mine")


def test_a_mistake_in_the_edited_file_starts_no_second_run() -> None:
    path = Path(spec_file(JOB))
    path.write_text(path.read_text().replace("learning_rate =", "lerning_rate ="))
    with pytest.raises(UserError, match="lerning_rate"):
        spec_file(JOB)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("", "say what to train"),
        ("--epochs 2", "say what to train"),
        ("--model base", "--model needs --data"),
        ("missing.toml", "missing.toml"),
        ("--model base --data none.jsonl", "no such file"),
        (f"{JOB} --invite anna Anna", "empty or taken"),
        (f"{JOB} --push a/b/c", "--push takes NAME"),
        (f"{JOB} --lr 5", "inner.learning_rate: expected"),
        (f"{JOB} --lr nan", "inner.learning_rate: expected"),
        (f"{JOB} --strategy ring", "sync.strategy"),
        (f"{JOB} --pacing sometimes", "sync.pacing"),
        (f"{JOB} --pacing calibrated --strategy gossip", "pacing must be fixed for gossip"),
        (f"{JOB} --rank 4 --adapter none", "--rank is for an adapter"),
        (f"{JOB} --set weight_decay=0", "did you mean inner.weight_decay"),
        (f"{JOB} --set name.a=0", "name is no table"),
        (f"{JOB} --seed 1 --set seed=2", "contradicts --seed"),
        (f"{JOB} --text-column a --prompt-column b", "cannot be combined"),
        (f"{JOB} --invite owner", "empty or taken"),
    ],
)
def test_a_mistake_is_told_before_anything_is_written(
    line: str, cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["train", *line.split()]) == 2
    assert cause in capsys.readouterr().err and not list(Path().glob("*.toml"))


def test_a_place_that_the_export_would_refuse_is_refused_at_the_start(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["train", *JOB.split(), "--out", "base"]) == 2
    assert "base exists and is not empty" in capsys.readouterr().err
    assert main(["train", *JOB.split(), "--out", "chats.jsonl/in/model"]) == 2
    assert "cannot be exported into" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", Hardware()),
        ("--device cpu --precision float32", Hardware(device="cpu", precision="float32")),
        ("--devices 2,1 --precision 4bit", Hardware(device="cuda:2", precision="4bit")),
        ("--devices cpu,cpu", Hardware(device="cpu")),
    ],
)
def test_the_check_is_asked_for_the_hardware_of_the_node(
    options: str, expected: Hardware, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def signed_run(*arguments: object) -> None:
        asked.extend(each for each in arguments if isinstance(each, Hardware))
        raise KeyboardInterrupt

    asked: list[Hardware] = []
    monkeypatch.setattr(train_job, "signed_run", signed_run)
    monkeypatch.setattr(train_job, "_learner", lambda *_: None)  # This machine may have no card.
    monkeypatch.setattr(
        train_job, "serve", lambda peer, prepare, _: asyncio.run(prepare(peer, None))
    )
    command = f"train {JOB} {options} --listen 127.0.0.1 --no-upnp"
    run_command(command.split())
    [hardware] = asked
    assert (hardware.device, hardware.precision) == (expected.device, expected.precision)
    assert hardware.node.compute.preferences.precision == expected.precision


@pytest.mark.parametrize(
    ("options", "expected"),
    [("", "cpu"), ("--device mps", "mps"), ("--device auto", "auto"), ("--forget all", "auto")],
)
def test_a_resumed_run_evaluates_on_the_device_that_its_node_remembers(
    options: str, expected: str, tmp_path: Path
) -> None:
    remember(tmp_path, "--precision=bf16", "--device=cpu")
    asked = train_options(f"train {options}".split())
    assert train_job._learner_flags(asked, Path(), RunSpec(name="a"), tmp_path).device == expected


@pytest.mark.parametrize(
    ("options", "devices"),
    [("", "2"), ("--device auto", "2"), ("--device auto --devices 3", "3"), ("--device cpu", None)],
)
def test_only_a_named_device_replaces_the_remembered_devices(
    options: str, devices: str | None, tmp_path: Path
) -> None:
    remember(tmp_path, "--devices=2", "--shard")
    asked = train_options(f"train {options}".split())
    node = train_job._learner_flags(asked, Path(), RunSpec(name="a"), tmp_path)
    assert (node.devices, node.shard) == (devices, devices is not None)


@pytest.mark.parametrize(
    ("line", "is_terminal", "prints"),
    [("train", True, False), ("train --stay", True, True), ("train", False, True)],
)
def test_a_finished_run_prints_invites_only_for_late_members_and_programs(
    line: str, is_terminal: bool, prints: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    monkeypatch.setattr(train_job, "_has_finished", lambda _: True)
    serve = Mock()
    monkeypatch.setattr(train_job, "serve", serve)
    command = f"{line} {JOB} --listen 127.0.0.1 --no-upnp"
    run_command(command.split())
    assert bool(serve.call_args.args[0].invitees) == prints


def test_edited_data_is_not_offered_unasked_and_the_owner_is_told_whom_to_name(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    serve = Mock()
    monkeypatch.setattr(train_job, "serve", serve)
    command = f"train {JOB} --listen 127.0.0.1 --no-upnp".split()
    run_command(command)
    files = serve.call_args.args[0].owner_files
    files.people().record(files.invited_run(), "key", "anna b", "her invite")

    run_command([*command, "--lr=1e-4"])
    assert serve.call_args.args[0].invitees == ("anna b",)
    assert "not offered" not in capsys.readouterr().out

    data = Path("chats.jsonl")
    data.write_text(data.read_text() + data.read_text().splitlines()[-1] + "\n")
    run_command([*command, "--lr=2e-4"])
    assert serve.call_args.args[0].invitees == ("friend-1",)
    assert "add `--invite 'anna b'`" in capsys.readouterr().out
