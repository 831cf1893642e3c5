"""A run is its settings, its data and its base, so `train` never goes on once one has changed."""

import json
import os
import shlex
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from command_lines import train_options
from PIL import Image
from saved_runs import SavedRun

from p2pdiloco.protocol.signed.orders import Start
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import Footprint, GenesisSpec, Manifest, RunFile, TensorLayout
from p2pdiloco.spec.genesis import CODE_FILE
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MemberEntry
from p2pdiloco_daemon.owner.preflight import input_record
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.signing import keep_unsigned_keys
from p2pdiloco_daemon.owner.run_file import directory_for, read_owner
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE
from p2pdiloco_daemon.storage.files import write_json
from p2pdiloco_daemon.storage.ownership import claim_directory
from p2pdiloco_daemon.workflows.train import spec
from p2pdiloco_daemon.workflows.train.model_folder import ExportNote
from tests.support.picture_chats import read_picture_chats

ROW = '{"question": "Why?", "answer": "Because."}\n'
JOB = "--model base --data chats.jsonl"
FOLDER_JOB = "--model base --data rows"
RL_MANIFEST = Manifest(
    task="rl",
    files=(RunFile(name=CODE_FILE, num_bytes=1, sha256="0" * 64),),
    footprint=Footprint(
        num_frozen_parameters=0,
        num_quantizable_parameters=0,
        activation_bytes_per_token=1,
        checkpointed_bytes_per_token=1,
        example_tokens_max=1,
    ),
    versions={},
)
OWNER = MemberEntry(peer="o", invite="1", invite_name="owner", last_seen=1.0)
ANNA = MemberEntry(peer="a", invite="2", invite_name="anna")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    # The survey would start a process for each draft, and only chooses lengths.
    monkeypatch.setattr("p2pdiloco_daemon.owner.drafting.run_draft.survey_tokens", lambda *_: None)
    lora = {"peft_type": "LORA", "base_model_name_or_path": "base", "r": 8, "lora_alpha": 8}
    files = {
        "base/config.json": json.dumps({"hidden_size": 64}),
        "adapter/adapter_config.json": json.dumps(lora),
        "rows/.gitignore": "draft.jsonl\n",
        "pictures.jsonl": '{"image": "a.png", "question": "What?", "answer": "Red."}\n' * 3
        + '{"image": "b.png", "question": "What?", "answer": "Blue."}\n',
    }
    files |= dict.fromkeys(["chats.jsonl", "eval.jsonl", "rows/a.jsonl", "rows/b.jsonl"], ROW)
    others = ["base/model.safetensors", "base/tokenizer.json", "base/README.md", "reward.py"]
    files |= dict.fromkeys([*others, "adapter/adapter_model.safetensors", "chat.jinja"], "first")
    for name, text in files.items():
        write(name, text)
    for name in ("a.png", "photos/cats/1.png", "photos/dogs/1.png"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (40, 40), "red").save(name)


def write(name: str, text: str = ROW) -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def edit(name: str) -> None:
    """Changes a file's last byte, and keeps its size and its time."""
    before = os.stat(name)
    Path(name).write_bytes(Path(name).read_bytes()[:-1] + b" ")
    os.utime(name, ns=(before.st_atime_ns, before.st_mtime_ns))


def file_of(line: str) -> Path:
    return spec.spec_file_for(train_options(["train", *shlex.split(line)]))


def sign(file: Path, num_merges: int = 0, wait_for: int = 0, **known: Any) -> tuple[SavedRun, Path]:
    """Leaves behind what the check and the bootstrap peer would, and returns the directory too."""
    draft = with_defaults(read_spec_file(file))
    owner = read_owner(file)
    directory, _ = directory_for(draft, owner, None)
    claim_directory(directory)
    (directory / "genesis").mkdir()
    inputs = Inputs(draft, file.absolute().parent)
    record = input_record.begin_record(inputs.draft, inputs.base)
    if draft.traits.takes_pictures:
        list(read_picture_chats(draft.data, inputs.base, inputs.report, side_max=32))
    inputs.keep_record(record, draft, directory)
    keep_unsigned_keys(draft, directory)
    num_fragments = draft.sync.num_fragments
    genesis = GenesisSpec(
        num_parameters=8 * num_fragments,
        tensors=tuple(TensorLayout(name=f"w{i}", shape=(8,)) for i in range(num_fragments)),
        state_digests=("0" * 64,) * num_fragments,
        manifest=RL_MANIFEST if draft.rl else Manifest(task=draft.task or "text"),
    )
    sync = draft.sync.model_copy(update={"wait_for": wait_for})
    content = canonical_bytes(draft.model_copy(update={"sync": sync}).with_genesis(genesis))
    run = SavedRun(owner, SignedSpec(content, owner.public_key, owner.sign(bytes_to_sign(content))))
    return run, run.bootstrap_peer(num_merges, directory, **{"members": ()} | known)


@pytest.mark.parametrize(
    ("job", "change", "told"),
    [
        (JOB, lambda: edit("chats.jsonl"), "chats.jsonl has changed"),
        (f"{JOB} --own-data", lambda: edit("chats.jsonl"), "chats.jsonl has changed"),
        (f"{JOB} --max-tokens 9", lambda: edit("chats.jsonl"), "chats.jsonl has changed"),
        (f"{JOB} --eval-data eval.jsonl", lambda: edit("eval.jsonl"), "eval.jsonl has changed"),
        (FOLDER_JOB, lambda: write("rows/c.jsonl"), "rows/c.jsonl has been added"),
        (FOLDER_JOB, lambda: os.remove("rows/a.jsonl"), "rows/a.jsonl has been removed"),
        (
            FOLDER_JOB,
            lambda: os.rename("rows/a.jsonl", "rows/z.jsonl"),
            "rows/z.jsonl has been added",
        ),
        (FOLDER_JOB, lambda: write("rows/.gitignore", "a.jsonl"), "rows/a.jsonl has been excluded"),
        ("--model base --data 'rows/*.jsonl'", lambda: edit("rows/b.jsonl"), "rows/b.jsonl"),
        (JOB, lambda: edit("base/model.safetensors"), "base/model.safetensors has changed"),
        (JOB, lambda: edit("base/tokenizer.json"), "base/tokenizer.json has changed"),
        (JOB, lambda: write("base/chat_template.jinja"), "base/chat_template.jinja has been added"),
        (f"{JOB} --set data.chat_template=chat.jinja", lambda: edit("chat.jinja"), "chat.jinja"),
        (
            f"{JOB} --set adapter.start=adapter",
            lambda: edit("adapter/adapter_model.safetensors"),
            "adapter/adapter_model.safetensors has changed",
        ),
        ("--model base --code reward.py", lambda: edit("reward.py"), "reward.py has changed"),
        (
            "--model base --code reward.py --prompts eval.jsonl",
            lambda: edit("eval.jsonl"),
            "eval.jsonl has changed",
        ),
        ("--data photos", lambda: edit("photos/cats/1.png"), "photos/cats/1.png has changed"),
        ("--model base --task pictures --data pictures.jsonl", lambda: edit("a.png"), "a.png has"),
        ("--model base --task pictures --data pictures.jsonl", lambda: write("b.png"), "b.png has"),
    ],
)
def test_any_change_of_content_leads_to_a_new_run_that_is_found_again(
    job: str, change: Callable[[], None], told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    old = file_of(job)
    sign(old)
    assert file_of(job) == old
    change()
    new = file_of(job)
    assert new != old and told in capsys.readouterr().out
    sign(new)
    assert (file_of(job), file_of(str(old))) == (new, old)


@pytest.mark.parametrize("data", ["rows", ". --set data.split=all-eval"])
def test_files_that_are_touched_copied_or_not_read_are_no_change(
    data: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = f"--model base --data {data}"
    if sys.platform == "linux":
        write(os.fsdecode(b"rows/caf\xe9.jsonl"))
    file = file_of(job)
    sign(file, num_merges=1)
    file_of(f"{job} --seed 7")
    write(f"{file.stem}-model/config.json", "{}")
    write(f"{file.stem}-model/model.safetensors")
    for name in ("rows/draft.jsonl", "rows/.a.jsonl.swp", "rows/train.log", "base/README.md"):
        write(name)
    for name in ("base/model_backup.safetensors", "base/deploy_config.json"):
        write(name)
    Path("rows/scan.pdf").write_bytes(b"%PDF-1.4\n\0\1\2")
    shutil.copytree(".", "../copy/project", copy_function=shutil.copyfile)
    monkeypatch.chdir("../copy/project")
    assert file_of(job) == file
    monkeypatch.setattr(input_record, "sha256_of", lambda path: pytest.fail(f"{path} is read"))
    assert file_of(job) == file


def test_an_edit_during_the_check_is_a_change() -> None:
    file = file_of(JOB)
    _, directory = sign(file)
    inputs = Inputs(read_spec_file(file), Path.cwd())
    record = input_record.begin_record(inputs.draft, inputs.base)
    write("chats.jsonl", ROW * 2)
    inputs.keep_record(record, inputs.draft, directory)
    assert file_of(JOB) != file


@pytest.mark.parametrize(
    ("state", "stops"),
    [
        ({}, False),
        ({"wait_for": 2, "members": (OWNER,)}, False),
        ({"wait_for": 2, "members": (OWNER,), "order": Start()}, True),
        ({"wait_for": 3, "members": (OWNER, ANNA)}, True),
        ({"members": (OWNER,)}, True),
        ({"num_merges": 1}, True),
        ({"num_merges": 10, "is_exported": True}, False),
        ({"num_merges": 10, "is_exported": False}, True),
        ({"num_merges": 5, "is_exported": True}, True),  # The run was extended after its export.
    ],
)
def test_a_run_is_left_behind_only_if_it_is_delivered_or_nobody_can_have_trained(
    state: dict[str, Any], stops: bool
) -> None:
    job = f"{JOB} --end-tokens 1000"
    known = {key: state[key] for key in state.keys() - {"order", "is_exported"}}
    run, directory = sign(file_of(job), **known)
    if "order" in state:
        run.order(directory, state["order"])
    if "is_exported" in state:
        note = ExportNote(path="moved", merges=(0, 1), tokens=0, is_done=state["is_exported"])
        write_json(directory / EXPORTED_FILE, note)
    edit("chats.jsonl")
    if stops:
        assert main(["train", *job.split()]) == 2 and not Path("chats-2.toml").exists()
    else:
        assert file_of(job) == Path("chats-2.toml")


@pytest.mark.parametrize("named", ["", "chats.toml"])
def test_the_commands_to_resume_and_to_start_anew_work_as_printed(
    named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    job = f"{named} --invite anna ben {JOB} --own-data --lr=1e-4 --out 'my model'"
    sign(file_of(job), num_merges=1)
    edit("chats.jsonl")
    assert main(["train", *shlex.split(job)]) == 2
    lines = capsys.readouterr().err.splitlines()
    resume, anew = (line.partition(" train ")[2] for line in lines if line.startswith("  "))
    assert resume == "chats.toml --invite anna ben --out 'my model'"
    assert (file_of(resume), file_of(anew)) == (Path("chats.toml"), Path("chats-2.toml"))
    sign(Path("chats-2.toml"), num_merges=1)
    assert file_of(anew) == file_of(job) == Path("chats-2.toml")
    assert read_spec_file(Path("chats-2.toml")).name == "own-data"


def test_a_run_without_a_record_resumes_and_gets_one() -> None:
    _, directory = sign(file_of(JOB))
    (directory / input_record.RECORD_FILE).unlink()
    assert file_of(JOB) == Path("chats.toml")
    os.utime("chats.jsonl", (0, (directory / "run.spec").stat().st_mtime + 9))
    assert file_of(JOB) == Path("chats.toml")
    edit("chats.jsonl")
    assert file_of(JOB) == Path("chats-2.toml")


def test_data_that_is_newer_than_a_run_without_a_record_stays_changed() -> None:
    _, directory = sign(file_of(JOB))
    (directory / input_record.RECORD_FILE).unlink()
    later = (directory / "run.spec").stat().st_mtime + 9
    os.utime("chats.jsonl", (0, later))
    assert file_of(JOB) == Path("chats-2.toml")
    os.utime(directory / "run.spec", (0, later + 9))  # A migration signs the run anew.
    assert file_of(JOB) == Path("chats-2.toml")


def test_a_damaged_record_is_reported_and_the_run_resumes(caplog: pytest.LogCaptureFixture) -> None:
    _, directory = sign(file_of(JOB))
    (directory / input_record.RECORD_FILE).write_text("{")
    assert file_of(JOB) == Path("chats.toml")
    assert "inputs.json is damaged" in caplog.text


@pytest.mark.parametrize(
    ("name", "is_change"),
    [("README.md", False), ("model.safetensors", True), ("tokenizer_config.json", True)],
)
def test_a_new_revision_on_the_hub_is_a_change_only_if_an_input_differs(
    name: str, is_change: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = dict.fromkeys(["README.md", "model.safetensors", "tokenizer_config.json"], "1")

    def model_info(*_: object, **__: object) -> SimpleNamespace:
        if not ids:
            raise ConnectionError
        return SimpleNamespace(siblings=[SimpleNamespace(rfilename=n, blob_id=ids[n]) for n in ids])

    def download(_: str, file: str) -> str:
        if not (ids and file == "config.json"):
            raise ConnectionError
        return "base/config.json"

    monkeypatch.setattr("huggingface_hub.model_info", model_info)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    job = "--model ada/base --data chats.jsonl"
    file = file_of(job)
    sign(file)
    ids[name] = "2"
    assert (file_of(job) != file) == is_change
    ids.clear()
    assert file_of(job) == file, "a run resumes offline"
