"""A model family that the installed transformers lacks is refused with a command that helps."""

import json
import sys
from pathlib import Path

import pytest
import transformers

from p2pdiloco import installation
from p2pdiloco.errors import UserError
from p2pdiloco.installation import upgrade_command
from p2pdiloco.models.checkpoint import read_config
from p2pdiloco.models.presets import any_config

MANUAL = Path(__file__).parents[3] / "docs/how-to/install.md"
NEXT = {"model_type": "next_month"}


def refusal_of_checkpoint(folder: Path, config: dict[str, object]) -> str:
    (folder / "config.json").write_text(json.dumps(config))
    with pytest.raises(UserError) as raised:
        read_config(str(folder))
    return str(raised.value)


def test_the_owner_is_told_the_family_the_version_and_the_command(tmp_path: Path) -> None:
    message = refusal_of_checkpoint(tmp_path, NEXT)
    assert f"'next_month', which transformers {transformers.__version__} does not know." in message
    assert message.endswith(upgrade_command("transformers"))


def test_a_member_is_told_the_same_about_the_runs_config() -> None:
    with pytest.raises(UserError) as raised:
        any_config(NEXT)
    assert str(raised.value).endswith(upgrade_command("transformers"))


def test_nobody_is_advised_to_trust_the_code_of_a_checkpoint(tmp_path: Path) -> None:
    message = refusal_of_checkpoint(tmp_path, NEXT | {"auto_map": {"AutoConfig": "own.Config"}})
    assert "runs no code from a checkpoint" in message
    assert "trust_remote_code" not in message


def test_a_config_without_a_family_is_not_blamed_on_the_version(tmp_path: Path) -> None:
    assert "newer transformers" not in refusal_of_checkpoint(tmp_path, {"hidden_size": 8})


@pytest.mark.parametrize("marker", ["uv-receipt.toml", "pipx_metadata.json"])
def test_the_command_is_that_of_the_manual(
    marker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment = tmp_path / "p2pdiloco"
    environment.mkdir()
    (environment / marker).touch()
    monkeypatch.setattr(sys, "prefix", str(environment))
    monkeypatch.setattr(installation, "source", lambda: "SOURCE")
    monkeypatch.setattr(installation, "version", lambda _: "VERSION")
    assert upgrade_command("transformers") in MANUAL.read_text()
