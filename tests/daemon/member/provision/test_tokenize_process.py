"""A member's own data becomes shards."""

import json
import os
import sys
from multiprocessing import active_children
from pathlib import Path
from unittest.mock import patch

import pytest
from tiny_checkpoint import write_checkpoint

from p2pdiloco.data.tokenizing import preparation
from p2pdiloco.errors import UserError
from p2pdiloco.export.conventions import OWN_CONVENTIONS_FILE
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.member.provision.tokenize_process import RECEIPT_FILE, update_shards
from p2pdiloco_daemon.system.processes.worker_pool import WorkerPool


def test_new_ignore_rules_change_the_shards(tmp_path: Path) -> None:
    folder = tmp_path / "mine"
    folder.mkdir()
    for name in ("notes.txt", "diary.txt"):
        (folder / name).write_text(name * 200)
    data = DataSpec(source="own", paths=(str(folder),))
    files = RunFiles.in_directory(tmp_path)
    counts = update_shards(data, "text", files, lambda *_: None)[-1]
    (folder / ".gitignore").write_text("diary.txt")
    assert counts not in update_shards(data, "text", files, lambda *_: None)


def test_a_members_shards_are_the_same_on_any_number_of_cores(tmp_path: Path) -> None:
    text = tmp_path / "mine.txt"
    text.write_text(" ".join(map(str, range(200_000))))
    data = DataSpec(source="own", paths=(str(text),))

    def shards(num_cores: int) -> list[bytes]:
        files = RunFiles.in_directory(tmp_path / str(num_cores))
        files.root.mkdir(parents=True)
        with patch.dict(os.environ), WorkerPool(num_cores) as pool:
            update_shards(data, "text", files, lambda *_: None, map_batches=pool.map)
            assert bool(active_children()) == (num_cores > 1 and sys.platform == "linux")
        return [path.read_bytes() for path in sorted(files.data.iterdir())]

    assert shards(2) == shards(1)


def test_max_tokens_limits_own_data_and_no_segment_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 20_000)
    (text := tmp_path / "mine.txt").write_text(" ".join(map(str, range(100_000))))
    data = DataSpec(source="own", paths=(str(text),), max_tokens=129 * 1000)
    files = RunFiles.in_directory(tmp_path)
    lines = update_shards(data, "text", files, lambda *_: None)
    assert lines[-1] == "950 examples with 122,550 tokens, 50 held out"
    left = {path.name for path in files.root.iterdir()}
    assert left == {"data", RECEIPT_FILE, OWN_CONVENTIONS_FILE}


def test_a_member_whose_rows_are_all_too_long_learns_the_length_that_fits(tmp_path: Path) -> None:
    chats = tmp_path / "mine.jsonl"
    chats.write_text(json.dumps({"prompt": "jqxz" * 100, "completion": "Yes."}))
    base = write_checkpoint(tmp_path / "base")
    data = DataSpec(source="own", paths=(str(chats),), tokenizer=str(base))
    with pytest.raises(UserError, match="--max-length 512 "):
        update_shards(data, "chat", RunFiles.in_directory(tmp_path), lambda *_: None)


@pytest.mark.parametrize(
    ("num_rows", "words"),
    [(60, "all of it is trained on"), (300, ", 30 held out"), (4000, ", 80 held out")],
)
def test_a_small_file_holds_out_a_tenth_or_says_that_it_cannot(
    tmp_path: Path, num_rows: int, words: str
) -> None:
    text = tmp_path / "mine.txt"
    text.write_text(" ".join(map(str, range(30_000))))
    data = DataSpec(source="own", paths=(str(text),), sequence_length=32, max_tokens=33 * num_rows)
    lines = update_shards(data, "text", RunFiles.in_directory(tmp_path), lambda *_: None)
    assert words in lines[-1]
