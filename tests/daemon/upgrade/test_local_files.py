"""The small files of earlier releases mean what they meant, once they are in today's form."""

import json
import shutil
from pathlib import Path

import pytest

from p2pdiloco.errors import StoreError
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import HISTORY_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import read_history
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFile
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE
from p2pdiloco_daemon.storage.files import read_json
from p2pdiloco_daemon.storage.layout import OPTIONS_FILE
from p2pdiloco_daemon.storage.local_runs import OWNER_FILE
from p2pdiloco_daemon.upgrade.local_files import upgrade_local_files
from p2pdiloco_daemon.workflows.train.model_folder import ExportNote

FIXTURES = Path(__file__).parents[2] / "fixtures"
MEMBERS_FILE = "first-peer/members.json"
RELEASED = sorted(path.parent for path in FIXTURES.glob("0.*/*/run.spec"))
OLDEST_FORMS = {
    OPTIONS_FILE: ["/home/owner/run.toml", "--listen=0.0.0.0", "--port=9600"],
    OWNER_FILE: {"key_path": "run.key", "invites": [{"key": "ab", "name": "bo", "expires_at": 1}]},
    MEMBERS_FILE: {"is_finished": True, "tokens_merged": 700},
    HISTORY_FILE: {"curve": [[700, 2.5]]},
    EXPORTED_FILE: {"path": "/home/owner/model", "merges": [0, 4]},
}


def write(directory: Path, files: dict[str, object]) -> None:
    for name, content in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(json.dumps(content))


def json_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*.json")}


def test_the_oldest_forms_keep_their_meaning(tmp_path: Path) -> None:
    write(tmp_path, OLDEST_FORMS)
    upgrade_local_files(tmp_path)
    options = BootstrapOptions(dir=tmp_path).recalled()
    assert (options.meet_at, options.port) == (("none",), 9600)
    owner = read_json(tmp_path / OWNER_FILE, OwnerFile)
    assert not owner.shares_names and [each.name for each in owner.invites] == ["bo"]
    assert read_members(tmp_path).is_confirmed
    assert read_history(tmp_path).precisions == ("float32",)
    assert read_json(tmp_path / EXPORTED_FILE, ExportNote).tokens == 700


def test_a_bootstrap_peer_without_any_files_stays_off_the_public_relays(tmp_path: Path) -> None:
    upgrade_local_files(tmp_path)
    assert BootstrapOptions(dir=tmp_path).recalled().meet_at == ("none",)


def test_an_owners_choice_of_relays_stays(tmp_path: Path) -> None:
    write(tmp_path, {OPTIONS_FILE: ["run.toml", "--meet-at=own"]})
    upgrade_local_files(tmp_path)
    assert BootstrapOptions(dir=tmp_path).recalled().meet_at == ("own",)


def test_a_finished_run_that_nobody_has_confirmed_stays_unconfirmed(tmp_path: Path) -> None:
    write(tmp_path, {MEMBERS_FILE: {"is_finished": True, "is_confirmed": False}})
    upgrade_local_files(tmp_path)
    assert not read_members(tmp_path).is_confirmed


def test_damaged_files_are_left_for_their_readers_to_report(tmp_path: Path) -> None:
    write(tmp_path, OLDEST_FORMS)
    for path in json_files(tmp_path):
        path.write_text("{")
    upgrade_local_files(tmp_path)
    assert set(json_files(tmp_path).values()) == {b"{"}


@pytest.mark.parametrize("name", OLDEST_FORMS)
def test_a_failed_write_loses_nothing_and_the_next_try_completes(tmp_path: Path, name: str) -> None:
    write(tmp_path, OLDEST_FORMS)
    upgrade_local_files(tmp_path)
    expected = json_files(tmp_path)
    write(tmp_path, OLDEST_FORMS)
    (tmp_path / f"{name}.tmp").symlink_to("missing/folder")
    with pytest.raises(StoreError):
        upgrade_local_files(tmp_path)
    assert json.loads((tmp_path / name).read_text()) == OLDEST_FORMS[name]
    upgrade_local_files(tmp_path)
    assert json_files(tmp_path) == expected


@pytest.mark.parametrize("released", RELEASED, ids=lambda path: str(path.relative_to(FIXTURES)))
def test_a_released_directory_only_gains_and_only_once(released: Path, tmp_path: Path) -> None:
    shutil.copytree(released, tmp_path, dirs_exist_ok=True)
    before = json_files(tmp_path)
    upgrade_local_files(tmp_path)
    after = json_files(tmp_path)
    for path in before:
        if before[path] != after[path]:
            old = json.loads(before[path])
            new = json.loads(after[path])
            if isinstance(old, list):
                assert new[: len(old)] == old
            else:
                assert all(new[key] == value for key, value in old.items() if value is not None)
    upgrade_local_files(tmp_path)
    assert json_files(tmp_path) == after


def test_a_run_of_the_last_release_keeps_its_tunnels_and_names(tmp_path: Path) -> None:
    shutil.copytree(FIXTURES / "0.8.0/boot", tmp_path, dirs_exist_ok=True)
    upgrade_local_files(tmp_path)
    assert BootstrapOptions(dir=tmp_path).recalled().meet_at == ()
    assert read_json(tmp_path / OWNER_FILE, OwnerFile).shares_names
