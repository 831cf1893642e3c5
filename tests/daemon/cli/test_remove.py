"""`remove` frees a run's files, loses nothing else, and can be interrupted anywhere."""

import io
import os
import shutil
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from saved_runs import SavedRun, export_to

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli import remove
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles, UnsignedRun
from p2pdiloco_daemon.service.job import BOOTSTRAP_PEER, Job
from p2pdiloco_daemon.storage.exports import Export, note_export
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.followed_runs import FOLLOW_FILE, FollowedRuns, newest_node
from p2pdiloco_daemon.storage.layout import UNDELIVERED_FILE
from p2pdiloco_daemon.storage.local_runs import LocalPeer, Need, Purpose, take_directory
from p2pdiloco_daemon.workflows.export import ollama

Output = pytest.CaptureFixture[str]

RUN_FILES = (
    *("run-files/base/model.safetensors", "run-files/data/train-0000.shard", "genesis/0.state"),
    *("inner.safetensors", "activity.log", "before/.p2pdiloco-before", "before/fragments/0"),
)
OWNERS_FILES = ("first-peer/best.model", "first-peer/kept/1/state.json")


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)


def write(directory: Path, *names: str, content: bytes = b"of the run") -> Path:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return directory


def contents(directory: Path) -> dict[str, bytes]:
    files = (path for path in directory.rglob("*") if path.is_file() and path.name != "lock")
    return {str(path.relative_to(directory)): path.read_bytes() for path in files}


def owned(run: SavedRun) -> Path:
    """Returns an owner's directory with an invite, whose model is exported."""
    directory = write(run.bootstrap_peer(), *RUN_FILES, *OWNERS_FILES)
    run.invite(directory, "anna")
    export_to("model", directory)
    return directory


def joined(run: SavedRun) -> Path:
    directory = write(run.node(ended="finished"), *RUN_FILES)
    export_to("model", write(directory, "identity.key", "certificate.bin", content=b"membership"))
    return directory


def is_emptied(directory: Path) -> bool:
    return b"of the run" not in contents(directory).values() and not any(directory.glob("frag*"))


@pytest.mark.parametrize("make", [owned, joined])
def test_it_shows_and_frees_the_run_and_keeps_all_else(
    make: Callable[[SavedRun], Path], capsys: Output
) -> None:
    other = write(SavedRun.named("other").node(), *RUN_FILES)
    directory = make(SavedRun.named("chats"))
    users = ("notes.txt", "before-lunch/a", "chats.toml", "chats.key", "data/run.spec")
    write(directory, *users, content=b"the user's")
    before = contents(directory), contents(other), contents(Path("model"))
    assert main(["remove", "chats", "--dry-run"]) == 0
    assert (contents(directory), contents(other), contents(Path("model"))) == before
    shown = capsys.readouterr().out
    assert "base model" in shown and "the model model" in shown

    assert main(["remove", "chats"]) == 0

    assert is_emptied(directory)
    assert (contents(other), contents(Path("model"))) == before[1:]
    left = contents(directory)
    assert all(left[name] == b"the user's" for name in users)
    lasting = (".key", "certificate.bin", "members.json", "owner.json", "join.json", "control.json")
    assert all(data in left.values() for name, data in before[0].items() if name.endswith(lasting))
    capsys.readouterr()
    assert main(["runs"]) == 0 and "chats" not in capsys.readouterr().out
    assert main(["remove", "chats"]) == 0 and "removed already" in capsys.readouterr().out


def test_no_link_is_followed_and_a_shared_base_is_not_counted(
    tmp_path: Path, capsys: Output
) -> None:
    directory = joined(SavedRun.named("chats"))
    users = write(tmp_path / "mine", "base", "folder/a", content=bytes(5_000_000))
    (directory / "run-files/base/hard").hardlink_to(users / "base")
    (directory / "run-files/base/soft").symlink_to(users / "base")
    (directory / "compiled-kernels").symlink_to(users / "folder")
    before = contents(users)
    assert main(["remove", "chats"]) == 0
    assert contents(users) == before
    assert "MB" not in capsys.readouterr().out


def test_a_base_that_another_run_links_to_stays_as_long_as_that_run(capsys: Output) -> None:
    base = joined(SavedRun.named("first")) / RUN_FILES[0]
    link = SavedRun.named("second").node(0) / RUN_FILES[0]
    link.parent.mkdir(parents=True)
    link.symlink_to(base)
    assert main(["remove", "first"]) == 0
    assert link.read_bytes() == b"of the run" and "another run uses" in capsys.readouterr().out
    assert main(["remove", "second"]) == main(["remove", "first"]) == 0
    assert not base.exists()


def test_an_export_within_the_runs_folders_stays() -> None:
    directory = SavedRun.named("chats").bootstrap_peer()
    folder = export_to(directory / "fragments/model", directory)
    assert main(["remove", "chats"]) == 0
    assert list(directory.glob("fragments/*")) == [folder]


@pytest.mark.parametrize("state", ["none", "deleted", "replaced", "earlier", "undelivered"])
def test_the_only_copy_of_a_model_needs_the_flag(state: str, capsys: Output) -> None:
    directory = SavedRun.named("chats").node(num_merges=5)
    if state != "none":
        export_to("model", directory, num_merges=2 if state == "earlier" else 5)
    if state == "deleted":
        shutil.rmtree("model")
    if state == "replaced":
        export_to("model", SavedRun.named("other").node(num_merges=5), num_merges=5)
    if state == "undelivered":
        (directory / UNDELIVERED_FILE).touch()
    before = contents(directory)
    assert main(["remove", "chats", "--yes"]) == 2
    assert "--force" in capsys.readouterr().err
    assert contents(directory).items() >= before.items()
    assert main(["remove", "chats", "--force"]) == 0
    assert is_emptied(directory)


@pytest.mark.parametrize(("models", "code"), [({"1d": "renamed"}, 0), ({"2e": "tuned"}, 2)])
def test_a_model_in_ollama_is_a_copy_while_ollama_has_it(
    models: dict[str, str], code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def names_by_id() -> dict[str, str]:
        return models

    monkeypatch.setattr(ollama, "names_by_id", names_by_id)
    run = SavedRun.named("chats")
    ids = {"run_id": run.signed.run_id, "run_name": "chats", "ollama_id": "1d"}
    note_export(Export(peer=run.node(), num_merges=1, place="tuned", stamps={}, noted_at=0, **ids))
    assert main(["remove", "chats"]) == code


def test_a_running_run_is_refused_even_with_the_flag(capsys: Output) -> None:
    run = SavedRun.named("chats")
    directory = owned(run)
    with lock_directory(run.node()):
        assert main(["remove", "chats", "--force"]) == 2
    assert "is running" in capsys.readouterr().err
    assert (directory / RUN_FILES[0]).exists()


def test_a_run_that_the_service_would_begin_anew_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    job = Job(Path("python"), Path("log"), owned(SavedRun.named("chats")), (), BOOTSTRAP_PEER)
    monkeypatch.setattr(remove, "installed_job", lambda manager: job)
    assert main(["remove", "chats"]) == 2
    assert "service remove --first-peer" in capsys.readouterr().err


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("answer", "code"), [("y\n", 0), ("\n", 1), ("no\n", 1), ("", 1)])
def test_a_terminal_is_asked(answer: str, code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = owned(SavedRun.named("chats"))
    monkeypatch.setattr(sys, "stdin", Terminal(answer))
    monkeypatch.setattr(sys, "stderr", Terminal())
    assert main(["remove", "chats"]) == code
    assert is_emptied(directory) == (code == 0)


def test_a_member_still_follows_the_owner_and_other_commands_pass_the_run_by() -> None:
    first = joined(SavedRun.named("first"))
    second = joined(SavedRun.named("second"))
    (first / FOLLOW_FILE).write_bytes(FollowedRuns(next=str(second)).encoded())
    assert main(["remove", "second"]) == 0
    assert take_directory(None, Need.ANY, Purpose.READ) == first
    assert take_directory(None, Need.NODE, Purpose.START) == newest_node(first) == second
    assert LocalPeer.read(second).name == "second"
    assert main(["join", "--listen=127.0.0.1", "--no-upnp"]) == 2


def test_a_new_run_in_the_directory_has_nothing_of_the_removed_one() -> None:
    run = SavedRun.named("chats")
    directory = owned(run)
    assert main(["remove", "chats"]) == 0
    with lock_directory(directory):
        new = UnsignedRun.open(directory, run.signed.spec, run.owner.public_key)
    assert OwnerFiles(directory, new).invitees() == ()
    assert LocalPeer.read(directory).run_id == ""


class Killed(BaseException):
    """Stands for the end of the process. Nothing in `remove` cleans up after it."""


@pytest.mark.slow
@pytest.mark.parametrize("make", [owned, joined])
def test_after_a_kill_at_any_step_the_run_is_whole_or_unusable_and_a_repeat_ends_the_job(
    make: Callable[[SavedRun], Path], monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    def killing(step: Callable[..., None]) -> Callable[..., None]:
        def unless_killed(path: Any, *others: Any, **keywords: Any) -> None:
            if not str(path).endswith(".tmp") and next(steps) == last_step:
                raise Killed
            step(path, *others, **keywords)

        return unless_killed

    for last_step in count():
        name = f"run-{last_step}"
        directory = make(SavedRun.named(name))
        whole = contents(directory)
        steps = count()
        with monkeypatch.context() as patch:
            for function in ("unlink", "rmdir", "replace"):
                patch.setattr(os, function, killing(getattr(os, function)))
            try:
                main(["remove", name])
                break
            except Killed:
                pass
        if not contents(directory).items() >= whole.items():
            with pytest.raises(UserError, match="partly removed"):
                lock_directory(directory)
            assert main(["export", "half", f"--from={directory}"]) == 2
            assert main(["runs"]) == 0 and "partly removed" in capsys.readouterr().out
        assert main(["remove", name]) == 0
        assert is_emptied(directory) and LocalPeer.read(directory).is_removed
    assert last_step > len(RUN_FILES)
