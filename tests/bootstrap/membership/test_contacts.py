"""An invite's contacts reach the node's directory, and malformed ones are left out."""

from pathlib import Path

import pytest

from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import Contact, make_invite, valid_contacts
from p2pdiloco_daemon.storage.node_directory import open_directory

OWNER = Identity.generate()
PEER = Identity.generate().peer_id
AT = "/ip4/127.0.0.1/tcp/1"


def test_contacts_outlast_a_restart_without_the_invite(tmp_path: Path) -> None:
    contacts = (Contact(PEER), Contact(OWNER.peer_id, (AT,)))
    invite = make_invite(
        OWNER, "ab" * 16, [f"{AT}/p2p/{PEER}"], 2**33, Identity.generate(), contacts=contacts
    )
    assert open_directory(tmp_path, invite).contacts == contacts
    assert open_directory(tmp_path, None).contacts == contacts


@pytest.mark.parametrize("junk", [None, 7, "text", [], ["no id", []], [None, None]], ids=repr)
def test_malformed_contacts_and_addresses_are_left_out(junk: object) -> None:
    assert valid_contacts(junk) == ()
    assert valid_contacts([junk, [PEER, [7, "\x1b[2J", "x" * 101, AT]]]) == (Contact(PEER, (AT,)),)
