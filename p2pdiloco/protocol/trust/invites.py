"""Tracks which invite each key belongs to, in a robust run, which counts its members by invite.

Credentials come from certificates and DHT records, where the shell has already checked them. The
sightings in heartbeats carry no credentials.
"""

from collections.abc import Iterable

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.signed.credentials import Credential, is_signed, supersedes
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.trust import verdicts

CREDENTIALS_MAX = 2 * MEMBERS_MAX
"""The most credentials kept. Beyond it, those of keys that have left the view are dropped."""


def admits(node: CoreState, sender: PeerId, credential: Credential | None) -> bool:
    """Records a message's credential, and returns whether the message may be handled."""
    if not node.config.is_robust:
        return True
    known = node.keyring.credentials.get(sender)
    if credential and credential != known and credential.peer == sender:
        is_accepted = known is None or supersedes(credential, known, node.orders)
        if is_accepted:
            _keep(node, credential)
    if sender not in node.keyring.credentials:
        node.refuse("a message without a credential")
    return sender in node.keyring.credentials


def discovered(node: CoreState, credentials: Iterable[Credential]) -> None:
    """Records the credentials of unknown keys. They may be old, so they replace no known one."""
    if not node.config.is_robust:
        return
    for credential in credentials:
        if credential.peer != node.me and credential.peer not in node.keyring.credentials:
            _keep(node, credential)


def learn_maker(node: CoreState, record: Record) -> None:
    """Verifies and records the credential that a record shows for its synchronizer."""
    config = node.config
    verify = node.signer.verify_with_key
    shown = (each for each in record.credentials[:1] if each.peer == record.synchronizer)
    discovered(node, [c for c in shown if is_signed(c, config.membership_id, config.owner, verify)])


def update_has_several(node: CoreState, learner: PeerId | None) -> None:
    """Sets `has_several_invites` once that is so. `learner` is a node that is known to train.

    The owner's key is an invite too, but counts only if its node trains.
    """
    keyring = node.keyring
    if keyring.has_several_invites or not node.config.is_robust:
        return
    seen = {keyring.invite_of(node.me), *(each.invite for each in keyring.credentials.values())}
    if learner is None or keyring.invite_of(learner) != node.config.owner:
        seen.discard(node.config.owner)
    keyring.has_several_invites = len(seen) > 1


def _keep(node: CoreState, credential: Credential) -> None:
    """Stores a credential, and updates the election and the flags that depend on its invite."""
    keyring = node.keyring
    if len(keyring.credentials) >= CREDENTIALS_MAX:
        needed = node.membership.members.keys() | node.proofs.keys()
        keyring.credentials = {p: each for p, each in keyring.credentials.items() if p in needed}
    keyring.credentials[credential.peer] = credential
    update_has_several(node, node.me if node.has_learner else None)
    node.membership.reconsider(credential.peer)
    verdicts.flag_by_invite(node, [credential.peer])
