"""A node's certificate on disk, across restarts and new invites."""

import asyncio
import time
from pathlib import Path

import pytest
from admission_builders import Owner, meet

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import UserError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.orders import Revocation
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite, read_invite
from p2pdiloco_daemon.node.admission import keeping_membership, open_gate
from p2pdiloco_daemon.storage.lock_probe import CERTIFICATE_FILE
from p2pdiloco_daemon.storage.node_directory import open_directory

ME, OWNER = Identity.generate(), Owner()


def invite(lifetime_s: float = 3600) -> str:
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{OWNER.key.peer_id}"
    expires_at = time.time() + lifetime_s
    return make_invite(OWNER.key, OWNER.run_id, [address], expires_at, Identity.generate())


def start(directory: Path, text: str | None) -> Gate:
    gate = open_gate(open_directory(directory, text), ME, text, OWNER.empty_log())
    assert gate
    return gate


def admitted(directory: Path, text: str) -> Gate:
    async def main() -> None:
        async with keeping_membership(gate, directory, lambda: None):
            meet(OWNER.bootstrap_peer(Identity.generate()), gate)
            while path.read_bytes() == before:  # noqa: ASYNC110 (a thread writes it)
                await asyncio.sleep(0.01)

    gate, path = start(directory, text), directory / CERTIFICATE_FILE
    before = path.read_bytes()
    asyncio.run(main())
    return gate


def test_the_countersignature_is_kept_and_the_invites_key_is_not(tmp_path: Path) -> None:
    certificate = admitted(tmp_path, text := invite()).certificate
    assert certificate.admitted_at
    for restarted_with in (None, text, invite(lifetime_s=-1)):
        assert start(tmp_path, restarted_with).certificate == certificate
    assert not any(read_invite(text).secret in path.read_bytes() for path in tmp_path.iterdir())


def test_a_new_invite_replaces_the_certificate_even_a_damaged_one(tmp_path: Path) -> None:
    first = start(tmp_path, invite()).certificate
    assert start(tmp_path, invite()).certificate.invite != first.invite
    (tmp_path / CERTIFICATE_FILE).write_bytes(b"\0")
    with pytest.raises(UserError, match="is a malformed certificate; give"):
        start(tmp_path, None)
    start(tmp_path, invite())


def test_a_node_that_is_revoked_ends_and_says_so(tmp_path: Path) -> None:
    gate = start(tmp_path, invite())

    async def main() -> None:
        ended = asyncio.Event()
        async with keeping_membership(gate, tmp_path, ended.set):
            gate.on_orders([OWNER.revoke(Revocation(members=(PeerId(ME.peer_id),)))])
            await ended.wait()

    with pytest.raises(UserError, match="the owner has revoked this node"):
        run_virtual(main())
