"""A tilde means the home, unless a folder has that name."""

from pathlib import Path

import pytest

from p2pdiloco_daemon.options.shared import directory_path


def test_a_tilde_that_the_shell_has_left_is_the_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    Path("~/released").mkdir(parents=True)
    assert directory_path("~/my node") == tmp_path / "my node"
    assert directory_path("~/released") == Path("~/released")
