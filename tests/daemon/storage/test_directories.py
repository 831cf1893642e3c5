"""The default directories follow the platform, and XDG_DATA_HOME hides no existing one."""

import json
import pwd
from pathlib import Path
from types import SimpleNamespace

import platformdirs
import pytest
from platformdirs.macos import MacOS
from platformdirs.unix import Unix

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage import directories

PLATFORMS = {"linux": (Unix, ".local/share"), "darwin": (MacOS, "Library/Application Support")}


@pytest.fixture(params=PLATFORMS)
def usual(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulates a platform, and returns the usual directory on it."""
    implementation, base = PLATFORMS[request.param]
    monkeypatch.setattr(platformdirs, "PlatformDirs", implementation)
    monkeypatch.setattr(directories, "sys", SimpleNamespace(platform=request.param))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    return tmp_path / base / "p2pdiloco"


def test_the_default_is_the_platforms_usual_place(usual: Path) -> None:
    assert directories.data_directory() == usual


def test_a_new_user_gets_xdg_data_home(
    usual: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "xdg"))
    directories.remember_last_node(tmp_path)
    assert directories.data_directory() == tmp_path / "xdg" / "p2pdiloco"
    assert not usual.exists()


def test_an_existing_directory_is_found_despite_xdg_data_home(
    usual: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = usual / "nodes" / ("a" * 16)
    node.mkdir(parents=True)
    (usual / "last-node.json").write_text(json.dumps({"directory": str(node)}))
    (tmp_path / "xdg" / "p2pdiloco").mkdir(parents=True)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "xdg"))
    assert directories.node_directory("a" * 64) == directories.last_node() == node
    assert directories.bootstrap_directory("run") == usual / "bootstrap" / "run"


@pytest.mark.usefixtures("usual")
def test_a_user_without_a_home_is_told_what_to_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("HOME")
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    with pytest.raises(UserError, match="set HOME or XDG_DATA_HOME"):
        directories.data_directory()
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    assert directories.data_directory() == tmp_path / "p2pdiloco"


@pytest.mark.parametrize("value", ["", " ", "data", "./data"])
def test_an_empty_or_relative_xdg_data_home_is_ignored(
    value: str, usual: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", value)
    assert directories.data_directory() == usual
    monkeypatch.setattr(directories, "user_data_path", lambda name: Path(value, name))
    assert directories.data_directory() == usual


@pytest.mark.usefixtures("usual")
def test_a_home_that_cannot_be_written_has_a_way_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/dev/null")
    with pytest.raises(UserError, match=r"cannot be written.*XDG_DATA_HOME.*--dir"):
        directories.remember_last_node(Path())
