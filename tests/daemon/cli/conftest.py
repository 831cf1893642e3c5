from pathlib import Path

import pytest

from p2pdiloco_daemon.storage import directories


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty data directory. Nothing reaches the person's own."""
    monkeypatch.setattr(directories, "data_directory", lambda: tmp_path / "data")
    return tmp_path / "data"
