"""A run's directories belong to one account, whatever the umask."""

import errno
import os
import stat
from argparse import ArgumentTypeError
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from saved_runs import SavedRun

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.options.shared import directory_path
from p2pdiloco_daemon.storage import directories
from p2pdiloco_daemon.storage.files import lock_directory


@pytest.fixture(autouse=True)
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(directories, "data_directory", lambda: tmp_path / "share" / "data")
    before = os.umask(0o022)
    yield tmp_path / "share" / "data"
    os.umask(before)


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_new_directories_are_private_up_to_the_data_directory(data: Path) -> None:
    lock_directory(directories.bootstrap_directory("run")).close()
    lock_directory(directories.relay_directory()).close()
    lock_directory(directories.node_directory("ab" * 16)).close()
    assert {mode_of(path) for path in (data, *data.rglob("*")) if path.is_dir()} == {0o700}
    assert mode_of(data.parent) == 0o755


@pytest.mark.parametrize("command", ["status", "pause", "limit", "members"])
@pytest.mark.parametrize("is_named", [True, False])
def test_a_command_closes_a_directory_that_is_open(
    command: str, is_named: bool, data: Path
) -> None:
    run = SavedRun.named("old")
    directory = run.bootstrap_peer() if command == "members" else run.node()
    for folder in (data, directory):
        folder.chmod(0o755)
    main([command, f"--dir={directory}"] if is_named else [command])
    assert mode_of(directory) == mode_of(data) == 0o700


def test_a_folder_with_the_users_files_is_closed_and_she_is_told_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    notes = tmp_path / "project" / "notes.txt"
    notes.parent.mkdir()
    notes.write_text("mine")
    for _ in range(2):
        lock_directory(notes.parent).close()
    assert (mode_of(notes.parent), mode_of(notes), notes.read_text()) == (0o700, 0o644, "mine")
    assert caplog.text.count("your own files there") == 1


@pytest.mark.parametrize("mode", [0o755, 0o777, 0o1777])
def test_an_empty_folder_is_taken_and_closed_whatever_its_mode(tmp_path: Path, mode: int) -> None:
    tmp_path.chmod(mode)
    lock_directory(tmp_path).close()
    assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o700


@pytest.mark.parametrize(("mode", "name"), [(0o1777, "notes.txt"), (0o755, "run.spec")])
def test_a_folder_that_is_refused_keeps_its_mode(mode: int, name: str, tmp_path: Path) -> None:
    (tmp_path / name).touch()
    tmp_path.chmod(mode)
    with pytest.raises(UserError, match="--dir"):
        lock_directory(tmp_path)
    assert mode_of(tmp_path) == mode


def test_a_file_system_without_modes_works_and_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tmp_path.chmod(0o777)
    monkeypatch.setattr(Path, "chmod", Mock(side_effect=OSError(errno.EPERM, "not permitted")))
    lock_directory(tmp_path).close()
    assert "cannot be closed to other accounts" in caplog.text


def test_the_directory_of_another_account_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch, pytest.raises(ArgumentTypeError, match="may not open"):
        patch.setattr(os, "stat", Mock(side_effect=PermissionError))
        directory_path("theirs")
