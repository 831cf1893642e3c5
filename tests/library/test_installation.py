"""The line that updates p2pdiloco uses this installation's own tool and source."""

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pdiloco import installation
from p2pdiloco.installation import advice_to_update

FROM_GIT = {"url": "https://example.org/a", "vcs_info": {"vcs": "git", "commit_id": "1f"}}
UV = "uv tool install --reinstall-package p2pdiloco"


@pytest.mark.parametrize(
    ("marker", "origin", "command"),
    [
        ("uv-receipt.toml", FROM_GIT, f"{UV} git+https://example.org/a"),
        ("pipx_metadata.json", FROM_GIT, "pipx install --force git+https://example.org/a"),
        ("pip.py", FROM_GIT, "python -m pip install --upgrade git+https://example.org/a"),
        (
            "nothing",
            FROM_GIT,
            "uv pip install --python python --reinstall-package p2pdiloco git+https://example.org/a",
        ),
        ("uv-receipt.toml", {"dir_info": {}}, f"git -C CLONE pull && {UV} CLONE"),
        (
            "uv-receipt.toml",
            {"dir_info": {"editable": True}},
            f"git -C CLONE pull && {UV} --editable CLONE",
        ),
        ("uv-receipt.toml", {"url": "file:///a.whl", "archive_info": {}}, f"{UV} WHEEL"),
    ],
)
def test_the_update_comes_from_where_p2pdiloco_was_installed(
    marker: str,
    origin: dict[str, object],
    command: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clone = tmp_path / "my clone"
    (clone / ".git").mkdir(parents=True)
    (tmp_path / marker).touch()
    installed = SimpleNamespace(read_text=lambda _: json.dumps({"url": clone.as_uri(), **origin}))
    with monkeypatch.context() as patch:
        patch.setattr(installation, "distribution", lambda _: installed)
        patch.setattr(sys, "prefix", str(tmp_path))
        patch.setattr(sys, "path", [str(tmp_path)])
        patch.setattr(sys, "executable", "python")
        advice = advice_to_update()
    assert advice.endswith("run: " + command.replace("CLONE", f"'{clone}'"))


def test_a_tool_of_uv_keeps_the_packages_that_were_added_to_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "uv-receipt.toml").write_text(
        '[tool]\nrequirements = [{ name = "p2pdiloco", git = "https://example.org/a" }, '
        '{ name = "torch", specifier = "<2.16" }, { name = "wandb" }]'
    )
    (advised := tmp_path / "flash_linear_attention-1.dist-info").mkdir()
    (advised / "METADATA").write_text("Name: flash-linear-attention\nVersion: 1\n")
    installed = SimpleNamespace(read_text=lambda _: json.dumps(FROM_GIT))
    with monkeypatch.context() as patch:
        patch.setattr(installation, "distribution", lambda _: installed)
        patch.setattr(sys, "prefix", str(tmp_path))
        patch.setattr(sys, "path", [str(tmp_path)])
        update = advice_to_update()
        other_torch = installation.torch_command("xpu")
    kept = (
        "--with flash-linear-attention --with 'torch<2.16' --with wandb git+https://example.org/a"
    )
    assert update.endswith(f"{UV} {kept}")
    assert other_torch == f"uv tool install --reinstall --torch-backend xpu {kept}@1f"
