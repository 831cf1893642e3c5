"""The log file has all that a command says, no invite, and a bounded size."""

import errno
import logging
import os
from pathlib import Path

import pytest

from p2pdiloco_daemon.system import log_file
from p2pdiloco_daemon.system.log_file import (
    LOG_FILE,
    OLDER_LOG_FILE,
    close_log_file,
    log_file_path,
    open_log_file,
    write_to_log_file,
)


@pytest.fixture(autouse=True)
def _patient_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_file, "DRAIN_S", 60.0)


def lines_of(path: Path) -> list[str]:
    """Returns the lines without their date and time."""
    return [line.split(" ", 2)[2] for line in path.read_text().splitlines()]


def test_it_has_the_lines_from_before_it_was_opened_and_those_of_earlier_starts(
    tmp_path: Path,
) -> None:
    for start in ("first", "second"):
        write_to_log_file(f"before the {start}")
        open_log_file(tmp_path)
        write_to_log_file(f"during the {start}")
        close_log_file()
    assert lines_of(tmp_path / LOG_FILE) == [
        "before the first",
        "during the first",
        "before the second",
        "during the second",
    ]


@pytest.mark.parametrize("prefix", ["p2pdiloco:", "P2PDiLoCo:"])
def test_an_invite_never_reaches_it(prefix: str, tmp_path: Path) -> None:
    open_log_file(tmp_path)
    write_to_log_file(f"join {prefix}{'aB3-_' * 60} failed; p2pdiloco: try again")
    close_log_file()
    assert lines_of(tmp_path / LOG_FILE) == ["join (an invite) failed; p2pdiloco: try again"]


def test_it_keeps_the_newest_lines_in_two_files_of_bounded_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_file, "LOG_BYTES_MAX", 10_000)
    open_log_file(tmp_path)
    for number in range(5000):
        write_to_log_file(str(number))
    close_log_file()
    assert sorted(path.name for path in tmp_path.iterdir()) == [LOG_FILE, OLDER_LOG_FILE]
    assert all(path.stat().st_size < 15_000 for path in tmp_path.iterdir())
    kept = [*lines_of(tmp_path / OLDER_LOG_FILE), *lines_of(tmp_path / LOG_FILE)]
    assert kept == [str(number) for number in range(5000 - len(kept), 5000)]


def test_a_full_disk_is_one_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(_queue: object, _data: bytes) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(log_file._LogQueue, "write_some", refuse)
    open_log_file(tmp_path)
    for _ in range(1000):
        write_to_log_file("a line")
    close_log_file()
    [warning] = [each for each in caplog.records if each.levelno == logging.WARNING]
    assert "No space left on device" in warning.message


def test_a_link_in_its_place_is_not_followed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "notes.txt").write_text("mine")
    (tmp_path / LOG_FILE).symlink_to("notes.txt")
    open_log_file(tmp_path)
    write_to_log_file("a line")
    assert log_file_path() is None and "cannot be written" in caplog.text
    assert (tmp_path / "notes.txt").read_text() == "mine"
