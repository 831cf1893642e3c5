"""Keeps a node's certificate of membership, and stops the node if that is revoked or expires."""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

from p2pdiloco.errors import OutdatedError, StoreError, UserError
from p2pdiloco.protocol.signed.credentials import supersedes
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco_bootstrap.membership.certificate import (
    Certificate,
    CertificateError,
    Refusal,
    check_certificate,
    unpack_certificate,
)
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.storage.files import read_small, write_whole
from p2pdiloco_daemon.storage.layout import CERTIFICATE_FILE
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.system.waiting import watching_with

POLL_S = 0.5

_NEEDS_INVITE = (
    "ask the run's owner for a new invite, and give it to `p2pdiloco join`; the node keeps its key "
    "and its model"
)

_ADVICE = {
    Refusal.REVOKED: "the owner has revoked this node, so it is out of the run",
    Refusal.REVOKED_INVITE: "the owner has revoked this node's invite; ask for a new one",
    Refusal.EXPIRED: (
        "this node's invite has expired, and no present member has countersigned its certificate; "
        "ask the run's owner for a new one (if that cannot be, check this machine's clock)"
    ),
}
"""What the user is told for each reason why this node's own certificate is no longer valid."""

logger = logging.getLogger(__name__)


def open_gate(
    node_dir: NodeDirectory, identity: Identity, invite_text: str | None, orders: OrderLog
) -> Gate:
    """Returns the gate that checks peers' certificates.

    A certificate is made from `invite_text` if the node needs a new one. Only the certificate is
    kept on disk, never the invite's key. Raises UserError if the node is not a member. This blocks.
    """
    path = node_dir.directory / CERTIFICATE_FILE
    new = read_invite(invite_text).certificate_for(identity.peer_id) if invite_text else None
    try:
        certificate = _read_certificate(path, node_dir, identity.peer_id)
    except CertificateError as error:
        if new is None:
            raise UserError(f"{path} is {error}; {_NEEDS_INVITE}") from error
        certificate = None
    if new and (certificate is None or _replaces(new, certificate, orders)):
        if certificate and _peers_keep_old_invite(node_dir, new, certificate, orders):
            _warn_that_old_invite_stays(certificate)
        certificate = new
        write_whole(path, certificate.pack(), ())
    if certificate is None:
        raise UserError(
            f"{node_dir.directory} has no certificate: it is lost, or the node's invite was made "
            f"by another version of p2pdiloco; {_NEEDS_INVITE}"
        )
    gate = Gate(identity, node_dir.owner, certificate, orders)
    require_member(gate)
    return gate


def keeping_membership(
    gate: Gate, directory: Path, on_end: Callable[[], object]
) -> AbstractAsyncContextManager[None]:
    """Watches this node's membership during the block, and saves each new countersignature.

    If the node stops being a member, `on_end` is called, and a UserError is raised when the block
    is left.
    """
    path = directory / CERTIFICATE_FILE
    return watching_with(_keep(gate, path, saved=gate.certificate), "membership", on_end)


async def _keep(gate: Gate, path: Path, saved: Certificate) -> None:
    """Polls the gate, logs new complaints and saves a changed certificate.

    Raises UserError once the node is no longer a member.
    """
    complaint = None
    has_failed = False
    while True:
        require_member(gate)
        if gate.complaint and gate.complaint != complaint:
            complaint = gate.complaint
            logger.warning("%s", complaint)
        certificate = gate.certificate
        if certificate != saved:
            try:
                await asyncio.to_thread(write_whole, path, certificate.pack(), ())
                saved = certificate
            except StoreError as error:
                logger.log(logging.DEBUG if has_failed else logging.WARNING, "%s", error)
                has_failed = True
        await asyncio.sleep(POLL_S)


def require_member(gate: Gate) -> None:
    """Raises UserError if our own certificate is no longer valid, or our protocol is outdated."""
    refusal = gate.refusal_of(gate.certificate)
    if refusal:
        raise UserError(_ADVICE[refusal])
    if gate.owners_protocol > PROTOCOL_VERSION:
        raise OutdatedError("the run's owner has a newer version of p2pdiloco than this machine")


def _read_certificate(path: Path, node_dir: NodeDirectory, peer: str) -> Certificate | None:
    content = read_small(path) if path.exists() else None
    if content is None:
        return None
    certificate = unpack_certificate(content)
    check_certificate(certificate, node_dir.membership_id, node_dir.owner, peer)
    return certificate


def _replaces(new: Certificate, saved: Certificate, orders: OrderLog) -> bool:
    """Returns whether the new certificate should replace the saved one.

    It should not if the member was restarted with its old invite. Another invite that has expired
    or was revoked does not either, and a warning says so.
    """
    peer, grant, _ = new.credential
    if grant == saved.credential.grant:
        return False
    is_expired = grant.expires_at <= time.time()
    if is_expired or orders.revocation_of(peer, grant.invite):
        logger.warning(
            "this invite %s, so the node keeps its earlier one; to replace that, ask the run's "
            "owner for a new one",
            "has expired" if is_expired else "was revoked",
        )
        return False
    return True


def _peers_keep_old_invite(
    node_dir: NodeDirectory, new: Certificate, saved: Certificate, orders: OrderLog
) -> bool:
    """Returns whether the run is robust, and peers would ignore the new one."""
    if supersedes(new.credential, saved.credential, orders):
        return False
    signed = node_dir.spec()
    return signed is not None and signed.spec.security.robust


def _warn_that_old_invite_stays(saved: Certificate) -> None:
    expiry = time.localtime(saved.credential.grant.expires_at)
    logger.warning(
        "this machine trains as usual, but members who know it still go by its old invite, because "
        "the new one does not last longer. Ask the run's owner for an invite that is good beyond "
        "%s, and join with that. If the owner has revoked the old invite, ignore this",
        time.strftime("%Y-%m-%d %H:%M %Z", expiry),
    )
