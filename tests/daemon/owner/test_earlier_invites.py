"""The invites of a run that was never served admit to the draft that mends it, and to no other."""

import shutil
from pathlib import Path

import pytest

from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    OwnerFiles,
    UnsignedRun,
    mark_served,
)
from p2pdiloco_daemon.owner.run_file import (
    bootstrap_peer_directory,
    inherit_invites,
    move_unsigned_run,
)
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.layout import SPEC_FILE

ADDRESS = f"/ip4/127.0.0.1/tcp/1/p2p/{Identity.generate().peer_id}"
RECIPES = DataSpec(source="files", paths=("notes-1.jsonl",))
DIARY = DataSpec(source="files", paths=("notes-2.jsonl",))


def failed_try(data: DataSpec = RECIPES) -> UnsignedRun:
    """Leaves what `train --invite anna` does if its check fails."""
    owner = Identity.load_or_create(Path("notes-1.key"))
    directory = bootstrap_peer_directory("notes-1", owner.public_key)
    with lock_directory(directory):
        run = UnsignedRun.open(directory, RunSpec(name="notes-1", data=data), owner.public_key)
        files = OwnerFiles(directory, run)
        files.remember_key(Path("notes-1.key"))
        files.default_invite(owner, (ADDRESS,), 2**32, "anna")
    return run


def heirs(data: DataSpec, *invitees: str, file: str = "notes-2.toml") -> list[str]:
    earlier = inherit_invites(Path(file), RunSpec(name="next", data=data), invitees, None)
    return earlier.names if earlier else []


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)


def test_the_invites_pass_to_the_same_data_or_to_a_command_that_names_their_holders() -> None:
    failed_try()
    assert heirs(RECIPES) == heirs(DIARY, "anna") == heirs(DIARY, "bob", "anna") == ["anna"]


def test_nobody_gets_rows_that_were_not_meant_for_them() -> None:
    failed_try()
    assert not heirs(DIARY)
    assert not heirs(RECIPES.model_copy(update={"eval_paths": DIARY.paths}))
    assert not heirs(RECIPES, "bob")
    assert not heirs(RECIPES, file="other/notes-1.toml")


def test_an_invite_to_a_run_on_own_data_does_not_admit_to_one_that_carries_it() -> None:
    failed_try(RECIPES.model_copy(update={"source": "own"}))
    assert not heirs(RECIPES)


def test_a_run_that_was_served_or_is_being_checked_keeps_its_invites() -> None:
    run = failed_try()
    with lock_directory(run.directory):
        assert not heirs(RECIPES, "anna")
    (run.directory / SPEC_FILE).touch()
    mark_served(run.directory)
    assert not heirs(RECIPES, "anna") and (run.directory / SPEC_FILE).exists()


def test_a_run_that_was_refused_after_its_signing_gives_way_only_to_its_heir() -> None:
    signed = failed_try().directory / SPEC_FILE
    signed.touch()
    assert not heirs(DIARY) and signed.exists()
    assert heirs(RECIPES) == ["anna"] and not signed.exists()


def test_the_membership_follows_the_owners_key() -> None:
    run = failed_try()
    mended = bootstrap_peer_directory("mended", run.owner)
    move_unsigned_run(mended, Identity.load_or_create(Path("notes-1.key")))
    assert UnsignedRun.open(mended, run.spec, run.owner).membership_id == run.membership_id
    copy = Path(shutil.copytree(mended, "copy"))
    stranger = Identity.generate().public_key
    assert UnsignedRun.open(copy, run.spec, stranger).membership_id != run.membership_id
