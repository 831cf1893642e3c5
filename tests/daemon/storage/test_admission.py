"""A node's certificate on disk, across restarts and new invites."""

import asyncio
import time
from pathlib import Path

import pytest
from admission_builders import Owner, meet

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import UserError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Revocation
from p2pdiloco.spec import GenesisSpec, Manifest, RunSpec, SecuritySpec, SyncSpec, TensorLayout
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.membership.certificate import Certificate
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite, read_invite
from p2pdiloco_daemon.storage.admission import keeping_membership, open_gate
from p2pdiloco_daemon.storage.layout import CERTIFICATE_FILE
from p2pdiloco_daemon.storage.node_directory import open_directory

ME, OWNER = Identity.generate(), Owner()


def invite(lifetime_s: float = 3600) -> str:
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{OWNER.key.peer_id}"
    expires_at = time.time() + lifetime_s
    return make_invite(OWNER.key, OWNER.membership_id, [address], expires_at, Identity.generate())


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


def test_a_member_is_told_that_its_new_invite_has_expired(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    text = invite()
    certificate = start(tmp_path, text).certificate
    start(tmp_path, text)
    assert not caplog.text
    assert start(tmp_path, invite(lifetime_s=-1)).certificate == certificate
    assert "this invite has expired, so the node keeps its earlier one" in caplog.text


def test_a_node_without_a_certificate_needs_a_new_invite_and_joins_with_it(tmp_path: Path) -> None:
    open_directory(tmp_path, invite())
    with pytest.raises(UserError, match=r"another version.*ask the run's owner for a new invite"):
        start(tmp_path, None)
    assert start(tmp_path, invite()).certificate == start(tmp_path, None).certificate


def test_a_new_invite_replaces_the_certificate_even_a_damaged_one(tmp_path: Path) -> None:
    first = start(tmp_path, invite()).certificate
    assert start(tmp_path, invite()).certificate.invite != first.invite
    (tmp_path / CERTIFICATE_FILE).write_bytes(b"\0")
    with pytest.raises(UserError, match="is a malformed certificate; ask"):
        start(tmp_path, None)
    start(tmp_path, invite())


def signed_run(is_robust: bool) -> SignedSpec:
    genesis = GenesisSpec(
        num_parameters=6,
        tensors=(TensorLayout(name="weight", shape=(2, 3)),),
        state_digests=("0" * 64,),
        manifest=Manifest(task="text"),
    )
    security = SecuritySpec(robust=is_robust)
    draft = RunSpec(name="run", sync=SyncSpec(num_fragments=1), security=security)
    spec_bytes = canonical_bytes(draft.with_genesis(genesis))
    return SignedSpec(spec_bytes, OWNER.key.public_key, OWNER.key.sign(bytes_to_sign(spec_bytes)))


@pytest.mark.parametrize(
    ("is_robust", "later_by_s", "is_old_revoked", "is_warned"),
    [
        (True, -60, False, True),
        (True, 0, False, True),
        (True, 60, False, False),
        (True, -60, True, False),
        (False, -60, False, False),
    ],
)
def test_a_member_is_warned_if_its_peers_will_keep_its_old_invite(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    is_robust: bool,
    later_by_s: int,
    is_old_revoked: bool,
    is_warned: bool,
) -> None:
    signed = signed_run(is_robust)
    owner = Owner(signed.run_id, OWNER.key)
    expires_at = int(time.time()) + 3600

    def join_with_invite_until(expiry: int) -> Certificate:
        address = f"/ip4/127.0.0.1/tcp/1/p2p/{owner.key.peer_id}"
        text = make_invite(owner.key, owner.membership_id, [address], expiry, Identity.generate())
        node_dir = open_directory(tmp_path, text)
        gate = open_gate(node_dir, ME, text, owner.log)
        assert gate
        node_dir.keep_spec(signed)
        return gate.certificate

    old = join_with_invite_until(expires_at)
    if is_old_revoked:
        owner.revoke(Revocation(invites=(old.invite,)))
    new = join_with_invite_until(expires_at + later_by_s)
    assert new.invite != old.invite
    old_expiry = time.strftime("%Y-%m-%d %H:%M", time.localtime(expires_at))
    assert (f"an invite that is good beyond {old_expiry}" in caplog.text) == is_warned


def test_a_node_that_is_revoked_ends_and_says_so(tmp_path: Path) -> None:
    gate = start(tmp_path, invite())

    async def main() -> None:
        ended = asyncio.Event()
        async with keeping_membership(gate, tmp_path, ended.set):
            gate.on_orders([OWNER.revoke(Revocation(members=(PeerId(ME.peer_id),)))])
            await ended.wait()

    with pytest.raises(UserError, match="the owner has revoked this node"):
        run_virtual(main())
