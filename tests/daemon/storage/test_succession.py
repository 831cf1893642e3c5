"""The change of a directory to its next run. `upgrade/test_successor.py` has failing writes."""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from p2pdiloco.errors import StoreError
from p2pdiloco_daemon.storage.files import files_below
from p2pdiloco_daemon.storage.succession import enter_staged_run, staging

OLD = ("run.spec", "join.json", "node.json", "fragments/0000/1.merge", "genesis/0.state")
NEW = ("run.spec", "genesis/0.state")


def write(folder: Path, names: tuple[str, ...], text: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def staged(directory: Path) -> Path:
    write(directory, OLD, "old")
    with staging(directory) as folder:
        write(folder, NEW, "new")
    return directory


def content_of(directory: Path) -> dict[Path, str]:
    return {path.relative_to(directory): path.read_text() for path in files_below(directory)}


def test_a_read_that_fails_once_is_not_taken_for_a_missing_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)  # It only takes time here.
    enter_staged_run(staged(tmp_path / "reference"))
    expected = content_of(tmp_path / "reference")
    assert all(expected[Path("before", name)] == "old" for name in OLD)

    def failing(real: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: object, **options: object) -> object:
            if next(calls) == number:
                raise OSError(errno.EIO, "Input/output error")
            return real(*arguments, **options)

        return call

    for number in count():
        directory = staged(tmp_path / str(number))
        calls = count()
        with monkeypatch.context() as patch, suppress(StoreError):
            for name in ("stat", "lstat", "scandir", "listdir"):
                patch.setattr(os, name, failing(getattr(os, name)))
            enter_staged_run(directory)
        enter_staged_run(directory)
        assert content_of(directory) == expected, number
        if next(calls) <= number:
            break
    assert number > 10
