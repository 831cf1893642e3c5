"""Writes that overlap or meet a power cut, and what a shared folder refuses: syncs and locks."""

import errno
import fcntl
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco_daemon.storage.files import files_below, lock_directory, versions_in, write_whole


def test_writes_of_one_file_may_overlap_and_leave_it_whole(tmp_path: Path) -> None:
    path = tmp_path / "file"
    contents = [bytes([number]) * (1000 * number) for number in range(1, 65)]

    def write_and_read(content: bytes) -> bytes:
        write_whole(path, content, ())
        return path.read_bytes()

    with ThreadPoolExecutor(8) as threads:
        seen = set(threads.map(write_and_read, contents))
    assert seen <= set(contents)
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("sizes", [(5,), (5, 7), (5, 1 << 20), (5, 1 << 20, 7)], ids=str)
def test_a_power_cut_leaves_the_old_file_or_the_whole_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sizes: tuple[int, ...]
) -> None:
    """The cut keeps of a file only what it held when it was synced, but may keep any renaming."""
    path = tmp_path / "file"
    synced: dict[int, bytes] = {}
    after_a_cut: list[bytes | None] = []
    name_is_synced: list[bytes] = []
    replace = Path.replace

    def fsync(fd: int) -> None:
        inode = os.fstat(fd).st_ino
        if inode == tmp_path.stat().st_ino:
            name_is_synced.append(path.read_bytes())
        else:
            [file] = (each for each in tmp_path.iterdir() if each.stat().st_ino == inode)
            synced[inode] = file.read_bytes()

    def replace_and_cut(source: Path, target: Path) -> Path:
        replace(source, target)
        after_a_cut.append(synced.get(path.stat().st_ino))
        return target

    path.write_bytes(b"old")
    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(Path, "replace", replace_and_cut)
    head, *body = parts = [bytes([number + 1]) * size for number, size in enumerate(sizes)]
    write_whole(path, head, body)
    assert after_a_cut == name_is_synced == [b"".join(parts)]


def refuse_to_sync_folders(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    def fsync(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fsync)


def test_a_folder_that_cannot_be_synced_is_no_failing_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse_to_sync_folders(monkeypatch, errno.EINVAL)
    write_whole(tmp_path / "file", b"whole", ())
    assert (tmp_path / "file").read_bytes() == b"whole"
    refuse_to_sync_folders(monkeypatch, errno.EIO)
    with pytest.raises(StoreError, match="Input/output error"):
        write_whole(tmp_path / "file", b"whole", ())


def test_a_file_system_without_locks_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def flock(_file: object, _how: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", flock)
    with pytest.raises(UserError, match=r"has no locks.*--dir on a local disk"):
        lock_directory(tmp_path)


def test_a_failing_disk_is_not_taken_for_an_empty_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: object) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    assert versions_in(tmp_path / "missing", "merge") == []
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", fail)
        with pytest.raises(OSError, match="Input/output"):
            versions_in(tmp_path, "merge")
        with pytest.raises(OSError, match="Input/output"):
            files_below(tmp_path)
