from pathlib import Path

import pytest

from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_daemon.cli.runs import node_client
from p2pdiloco_daemon.storage import directories


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty data directory. Nothing reaches the person's own, or the default port."""
    monkeypatch.setattr(directories, "data_directory", lambda: tmp_path / "data")
    monkeypatch.setattr(node_client, "STATUS_PORT", probe_port("127.0.0.1", 0))
    return tmp_path / "data"
