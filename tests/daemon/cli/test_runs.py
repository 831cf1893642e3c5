"""`runs` lists this machine's runs, under the names that every command takes."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from saved_runs import SavedRun, export_to

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import HISTORY_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import EvaluationHistory
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.status.whole_run import ResultSummary
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE, EXPORTS_FILE, export_command
from p2pdiloco_daemon.storage.files import lock_directory, write_json
from p2pdiloco_daemon.storage.local_runs import Need, named_run, take_directory
from p2pdiloco_daemon.training.run_result import Result, SignedResult, write_result
from p2pdiloco_daemon.workflows.train.model_folder import ExportNote

Output = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)


def listed(capsys: Output) -> dict[str, Any]:
    capsys.readouterr()
    assert main(["runs", "--json"]) == 0
    return {each["name"]: each for each in json.loads(capsys.readouterr().out)}


def table(capsys: Output) -> list[str]:
    capsys.readouterr()
    assert main(["runs"]) == 0
    return capsys.readouterr().out.splitlines()


def give_result(run: SavedRun, directory: Path, **scores: Any) -> None:
    summary = ResultSummary(measure="held-out loss", **scores)
    result = Result(run_id=run.signed.run_id, end=(), num_merges=1, tokens=1, summary=summary)
    write_result(directory, SignedResult.of(result, run.owner))


def test_a_machine_without_runs_says_how_to_start_one(capsys: Output) -> None:
    assert listed(capsys) == {}
    assert "p2pdiloco train" in table(capsys)[0]


def test_a_row_has_the_model_data_score_state_size_and_result(capsys: Output) -> None:
    data = {"source": "files", "paths": ("data/chats.jsonl",)}
    run = SavedRun.named("chats", model={"checkpoint": "org/tiny"}, data=data)
    directory = run.bootstrap_peer(is_finished=True)
    give_result(run, directory, before=2.0, after=0.5, accuracy=0.875)
    (directory / "inner.safetensors").write_bytes(bytes(2_000_000))
    export_to("chats-model", directory)
    [heading, row] = table(capsys)
    assert " ".join(heading.split()) == "NAME STARTED MODEL DATA SCORE STATE SIZE RESULT"
    assert row.split("  ")[0] == "chats"
    assert " ".join(row.split()[3:]) == (
        "tiny chats.jsonl loss 0.500, 87.5% right finished 2.0 MB chats-model"
    )
    found = listed(capsys)["chats"]
    assert (found["model"], found["data"]) == ("org/tiny", ["data/chats.jsonl"])
    assert (found["score"]["before"], found["role"]) == (2.0, "owner")
    assert found["folders"] == [str(Path("chats-model").resolve())]


def test_only_the_settings_that_differ_are_shown(capsys: Output) -> None:
    for name, rate, seed in (("a", 1e-3, 0), ("b", 1e-3, 0), ("c", 1e-3, 1), ("d", 1e-4, 0)):
        SavedRun.named(name, inner={"learning_rate": rate}, seed=seed).bootstrap_peer()
    assert listed(capsys)["a"]["settings"] == {"inner.learning_rate": 1e-3, "seed": 0}
    shown = {row[0]: [word for word in row.split() if "=" in word] for row in table(capsys)[1:]}
    assert shown == {"a": [], "b": [], "c": ["seed=1"], "d": ["lr=0.0001"]}


def test_the_state_is_what_the_peer_does_or_has_recorded(capsys: Output) -> None:
    SavedRun.named("stopped").node()
    SavedRun.named("finished").node(ended="finished")
    with lock_directory(SavedRun.named("running").bootstrap_peer()):
        assert all(name == each["state"] for name, each in listed(capsys).items())
        assert len(table(capsys)) == 4


def test_a_run_without_a_result_has_the_owners_last_score(capsys: Output) -> None:
    run = SavedRun.named("extended")
    directory = run.bootstrap_peer()
    give_result(run, directory, after=9.0)
    newest = EvaluatedModel(
        loss=1.25, tokens=100, versions=(1,), digests=("0",), precision="float32"
    )
    write_json(directory / HISTORY_FILE, EvaluationHistory(newest=newest))
    assert listed(capsys)["extended"]["score"]["after"] == 1.25


def test_a_folder_is_the_result_only_while_it_has_that_runs_weights(capsys: Output) -> None:
    first = SavedRun.named("first").bootstrap_peer()
    folder = export_to("model", first)
    note = ExportNote(path=str(folder), merges=(0, 1), tokens=100)
    write_json(first / EXPORTED_FILE, note)
    (first / EXPORTS_FILE).unlink()
    assert listed(capsys)["first"]["folders"] == [str(folder)]
    export_to("model", SavedRun.named("second").bootstrap_peer())
    assert [each["folders"] for each in listed(capsys).values()] == [[], [str(folder)]]
    (folder / "model.safetensors").write_bytes(b"the user's own")
    assert [each["folders"] for each in listed(capsys).values()] == [[], []]


@pytest.mark.parametrize("content", [b"", b"[]", b'{"text": 1, "newest": {"loss": "x"}}', b"\xff"])
def test_no_damaged_file_hides_the_other_runs(content: bytes, capsys: Output) -> None:
    SavedRun.named("intact").node()
    run = SavedRun.named("damaged")
    peers = [run.bootstrap_peer(is_finished=True), run.node(ended="finished")]
    for directory in peers:
        give_result(run, directory, after=1.0)
        export_to(f"model-{directory.name}", directory)
        for path in [each for each in directory.rglob("*") if each.is_file()]:
            whole = path.read_bytes()
            path.write_bytes(content)
            assert "intact" in listed(capsys) and len(table(capsys)) >= 3, path
            path.write_bytes(whole)


def test_an_owners_text_cannot_control_a_members_terminal(capsys: Output) -> None:
    SavedRun.named("run", model={"checkpoint": "a\x1b[2J\nb"}).node()
    [_, row] = table(capsys)
    assert row.isprintable()


def test_runs_of_one_name_get_names_that_every_command_takes(capsys: Output) -> None:
    first, second = SavedRun.named("chats"), SavedRun.named("chats")
    node = first.node()
    assert list(listed(capsys)) == ["chats"]
    second.node()
    name = f"chats-{first.signed.run_id[:8]}"
    assert list(listed(capsys)) == [name, f"chats-{second.signed.run_id[:8]}"]
    assert take_directory(name, Need.NODE) == named_run(name).peers[0].directory == node
    assert export_command(node, first.signed.run_id).endswith(f"--run {name}")
    with pytest.raises(UserError, match=f"several runs.*{name}"):
        named_run("chats")


def test_a_run_is_also_named_by_its_id_file_or_directory_but_not_by_a_slip() -> None:
    run = SavedRun.named("chats")
    directory = run.bootstrap_peer()
    OwnerFiles(directory, run.signed).remember_key(Path("my.key"))
    for word in (run.signed.run_id[:4], "my.toml", str(directory)):
        assert named_run(word).id == run.signed.run_id
    for word in ("", ".", "chat", run.signed.run_id[:1]):
        with pytest.raises(UserError, match="has no run"):
            named_run(word)


def test_the_list_imports_no_slow_library() -> None:
    SavedRun.named("chats").bootstrap_peer()
    code = "from p2pdiloco_daemon.cli.main import main, sys; main(['runs']); print(*sys.modules)"
    words = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "chats" in words
    assert not {"torch", "numpy", "pydantic", "cryptography", "aiohttp"} & set(words)
