"""A member's own data becomes shards."""

from pathlib import Path

import pytest

from p2pdiloco.data import preparation
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.provision.tokenize_process import RECEIPT_FILE, update_shards


def test_max_tokens_limits_own_data_and_no_segment_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 20_000)
    (text := tmp_path / "mine.txt").write_text(" ".join(map(str, range(100_000))))
    data = DataSpec(source="own", paths=(str(text),), max_tokens=129 * 1000)
    files = RunFiles.in_directory(tmp_path)
    lines = update_shards(data, "text", files, lambda *_: None)
    assert lines[-1] == "980 examples with 126,420 tokens, 20 held out"
    assert {path.name for path in files.root.iterdir()} == {"data", RECEIPT_FILE}
