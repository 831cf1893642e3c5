"""A node goes by the name in its invite, unless its user chooses another."""

import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite, read_invite
from p2pdiloco_daemon.cli import join
from p2pdiloco_daemon.limits.record import save_record
from p2pdiloco_daemon.member import claim as node_claim
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFile, OwnerFiles
from p2pdiloco_daemon.storage.files import write_json
from p2pdiloco_daemon.storage.local_runs import OWNER_FILE
from p2pdiloco_daemon.system.sensors import this_machine

OWNER = Identity.generate()
ADDRESSES = [f"/ip4/127.0.0.1/tcp/1/p2p/{OWNER.peer_id}"]
RUN_ID = "ab" * 16
EXPIRY = int(time.time()) + 86400


@pytest.fixture
def files(tmp_path: Path) -> OwnerFiles:
    spec = RunSpec(name="run")
    signed = SimpleNamespace(spec=spec, run_id=RUN_ID, membership_id=RUN_ID, owner=OWNER.public_key)
    return OwnerFiles(tmp_path, signed)


def invites_for(name: str, files: OwnerFiles) -> list[str]:
    """Returns the invites that `invite --name` and `train --invite` print."""
    single, _ = files.invite(OWNER, ADDRESSES, EXPIRY, name)
    return [single, files.default_invite(OWNER, ADDRESSES, EXPIRY, name)]


@pytest.mark.parametrize(
    ("name", "invitee"),
    [("anna", "anna"), ("Zoë K.", "Zoë K."), ("default", None), ("", None), ("bo (pc)", None)],
)
def test_an_invite_carries_a_persons_name(files: OwnerFiles, name: str, invitee: str) -> None:
    assert {read_invite(text).invitee for text in invites_for(name, files)} == {invitee}


def test_a_run_that_shares_no_names_keeps_them_out_of_its_invites(files: OwnerFiles) -> None:
    write_json(files.directory / OWNER_FILE, OwnerFile(shares_names=False))
    assert {read_invite(text).invitee for text in invites_for("anna", files)} == {None}


@pytest.mark.parametrize("name", ["\x1b[2J", "<b>anna</b>", "a" * 33, 7, ["anna"]])
def test_an_invite_with_an_invalid_name_has_none(name: str) -> None:
    assert (
        read_invite(
            make_invite(OWNER, RUN_ID, ADDRESSES, EXPIRY, Identity.generate(), invitee=name)
        ).invitee
        is None
    )


@pytest.mark.usefixtures("data")
def test_a_users_choice_outlasts_the_invites_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for function in ("configure_logging", "open_log_file"):
        monkeypatch.setattr(node_claim, function, Mock())
    directory = tmp_path / "node"
    invite = make_invite(OWNER, RUN_ID, ADDRESSES, EXPIRY, Identity.generate(), invitee="anna")

    def name_after_join(*words: str) -> str | None:
        options = [f"--dir={directory}", "--port=0", "--listen=127.0.0.1:0", *words]
        claim = node_claim.claim_node(join.parse_options(options), this_machine())
        claim.fds.close()
        save_record(directory, claim.state.record)
        return claim.state.record.name

    assert name_after_join(invite) == name_after_join() == "anna"
    assert name_after_join("--name=kitchen") == name_after_join(invite) == "kitchen"
    assert name_after_join("--name=") == name_after_join(invite) == ""
