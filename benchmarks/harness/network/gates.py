"""Gates for hosts that are opened without a daemon, also in different processes."""

from pathlib import Path

from p2pdiloco_bootstrap.membership.certificate import bootstrap_peer_certificate
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.storage.order_file import empty_log

MEMBERSHIP_ID = "run"
OWNER = Identity.from_secret(bytes(32))


def member_gate(identity_path: Path) -> Gate:
    """Returns a gate for this key, which admits all other hosts with such a gate."""
    identity = Identity.load_or_create(identity_path)
    certificate = bootstrap_peer_certificate(OWNER, MEMBERSHIP_ID, identity.peer_id)
    return Gate(identity, OWNER.public_key, certificate, empty_log(MEMBERSHIP_ID, OWNER.public_key))
