"""A person's files that have our names are refused, and directories of ours always open."""

import shutil
from pathlib import Path

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.ownership import RESERVED_NAMES, claim_directory
from p2pdiloco_daemon.workflows.demo.script import claim_demo_directory, move_checkpoint


@pytest.mark.parametrize("name", RESERVED_NAMES)
def test_a_file_in_the_way_is_named_and_kept(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("{}")
    with pytest.raises(UserError, match=f"already contains {name},"):
        lock_directory(tmp_path)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {name: "{}"}


def test_a_dangling_link_is_in_the_way_too(tmp_path: Path) -> None:
    (tmp_path / "lock").symlink_to("elsewhere")
    with pytest.raises(UserError, match="already contains lock"):
        lock_directory(tmp_path)


def test_our_directory_opens_whatever_a_crash_left(tmp_path: Path) -> None:
    claim_directory(tmp_path)
    for name in RESERVED_NAMES:
        (tmp_path / name).touch()
        lock_directory(tmp_path).close()


@pytest.mark.parametrize("kind", ["node", "bootstrap"])
def test_a_directory_without_its_marker_opens(tmp_path: Path, kind: str) -> None:
    (tmp_path / "lock").write_text("4711\n")
    if kind == "node":
        (tmp_path / "join.json").write_text('{"run_id": "a", "owner": "b", "bootstraps": []}')
    if kind == "bootstrap":
        shutil.copy(Path(__file__).parents[2] / "fixtures/0.1.0/quorum.spec", tmp_path / "run.spec")
    lock_directory(tmp_path).close()


@pytest.mark.parametrize("name", ["checkpoint", "bootstrap.log", "node-2.log"])
def test_a_demo_takes_its_names_only_where_they_were_free(tmp_path: Path, name: str) -> None:
    (tmp_path / name).touch()
    with pytest.raises(UserError, match=f"already contains {name},"):
        claim_demo_directory(tmp_path, 2)
    claim_demo_directory(tmp_path / "new", 2)
    (tmp_path / "new" / name).touch()
    claim_demo_directory(tmp_path / "new", 2)


def test_a_demo_keeps_what_a_person_added_to_its_checkpoint(tmp_path: Path) -> None:
    for name in ("config.json", "chat_template.jinja", "model.gguf"):
        (tmp_path / name).write_text("old")
    (tmp_path / "export").mkdir()
    (tmp_path / "export" / "config.json").write_text("new")
    move_checkpoint(tmp_path / "export", tmp_path)
    found = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert found == {"config.json": "new", "model.gguf": "old"}
