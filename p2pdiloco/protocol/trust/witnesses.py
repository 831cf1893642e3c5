"""Distinguishes merges that two members have signed from those that one member made alone.

In a robust run, a contributor signs the `Subject` of its round: the parent, the lineage's version
and tokens, and the elected synchronizer. A merge with such signatures from two invites is
witnessed.

We assume that one of the two witnesses is honest. A witnessed record therefore proves its weight,
and through its parent's digest every record before it. Only its own merge rests on the
synchronizer's word. An unwitnessed merge adds no weight against a witnessed one.

One witness may be a *bystander*: a slow member that signs the subject without contributing, so that
a fast member need not wait for its step.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed import credentials
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.lineage import (
    Attestation,
    Chain,
    Contributor,
    Record,
    Signer,
    Subject,
    Voucher,
    describe,
)
from p2pdiloco.protocol.trust.merge_limits import attest, is_attested, subject_of

CREDENTIALS_KEPT = 4096
"""The size of the cache of verified credentials, which exceeds a full view."""
NO_PAYLOAD = "0" * 64
"""The payload digest that a bystander signs, since it has no payload."""

_is_signed = lru_cache(maxsize=CREDENTIALS_KEPT)(credentials.is_signed)


def tokens_attested_after(parent: Record | None, epoch: int) -> int:
    """Returns the count of witnessed tokens that the contributors to the next merge sign.

    The count grows by at least one, so a witnessed merge outweighs an unwitnessed merge with the
    same parent. A rollback resets the count.
    """
    if parent is None or parent.epoch != epoch:
        return 1
    return parent.tokens_witnessed + (parent.tokens if parent.witnesses else 1)


def subject_after(chain: Chain, fragment: int, epoch: int, leader: PeerId) -> str:
    """Returns what is attested in the round that `leader` has opened on the chain's head."""
    tokens = chain.tokens_total, tokens_attested_after(chain.head, epoch)
    return str(Subject(fragment, chain.version + 1, chain.digest, epoch, *tokens, leader))


def bystander(peer: PeerId, attestation: Attestation | None = None) -> Contributor:
    """Returns the entry that stands for a bystander in a record. Its counts are placeholders."""
    return Contributor(peer, 1, 1, attestation)


def attest_as_bystander(signer: Signer, config: NodeConfig, subject: str) -> Attestation:
    """Signs a round as a witness, in a form that is not valid for a contribution."""
    part = bystander(config.me)
    return attest(signer, config.run_id, f"bystander/{subject}", part, NO_PAYLOAD, 1)


def has_witnessed(signer: Signer, config: NodeConfig, subject: str, part: Contributor) -> bool:
    """Returns whether `part` has validly signed the subject, as a contributor or as a bystander."""
    if part.attestation and part.attestation.payload_digest == NO_PAYLOAD:
        subject = f"bystander/{subject}"
    return is_attested(signer, config.run_id, subject, part)


def voucher_after(parent: Record | None, epoch: int) -> Voucher | None:
    """Returns the voucher that an unwitnessed merge after `parent` must carry, if any."""
    if parent is None or parent.epoch != epoch:
        return None
    if not parent.witnesses:
        return parent.voucher
    first, second = parent.witnesses
    parts = {part.peer: part for part in parent.signers}
    attested = parts[first.peer], parts[second.peer]
    return Voucher(parent.subject, attested, (first, second))


def credentials_to_show(
    synchronizer: PeerId,
    parts: Sequence[Contributor],
    credential_of: Callable[[PeerId], Credential | None],
) -> tuple[Credential, ...]:
    """Returns the synchronizer's credential, and the fewest others that prove two witnesses."""
    own = credential_of(synchronizer)
    assert own, "a node of such a run holds a credential"
    peers = sorted((part.peer for part in parts), key=lambda peer: peer != synchronizer)
    by_invite: dict[str, Credential] = {}
    for each in filter(None, map(credential_of, peers)):
        by_invite.setdefault(each.invite, each)
    witnesses = list(by_invite.values())[:2] if len(by_invite) > 1 else []
    return tuple(dict.fromkeys([own, *witnesses]))


def is_of_sibling(voucher: Voucher | None, record: Record) -> bool:
    """Returns whether the voucher is for a merge with the same parent as the record.

    Witnesses sign only the parent, so a sibling's voucher proves just as much about this record.
    That matters when a synchronizer falls asleep before it can serve a witnessed merge. That merge
    would otherwise outweigh everything that the other member then trains alone.
    """
    subject = voucher and voucher.subject._replace(synchronizer=record.synchronizer)
    return not record.witnesses and subject == record.subject


def check_successor(parent: Record | None, record: Record) -> None:
    """Raises PeerError unless the record's weight follows from its parent."""
    voucher = None if record.witnesses else voucher_after(parent, record.epoch)
    if is_of_sibling(record.voucher, record):
        voucher = record.voucher
    tokens_attested = tokens_attested_after(parent, record.epoch)
    if record.tokens_attested != tokens_attested or record.voucher != voucher:
        raise PeerError(f"the weight of {describe(record)} does not follow from its parent")


def check_proof(records: Sequence[Record], config: NodeConfig, signer: Signer) -> None:
    """Raises PeerError unless consecutive records prove their weight and who made them.

    The records before the newest witnessed one need no check, because that one vouches for them.
    """
    for record in reversed(records):
        if not record.credentials or record.credentials[0].peer != record.synchronizer:
            raise PeerError(f"{describe(record)} does not show its synchronizer's invite")
        _check_credentials(record.credentials, config, signer)
        if record.witnesses:
            peers = {each.peer for each in record.witnesses}
            parts = [part for part in record.signers if part.peer in peers]
            _check_attestations(parts, subject_of(record), config, signer)
            return
    voucher = records[-1].voucher if records else None
    if voucher:
        _check_voucher(records[-1], voucher, config, signer)


def _check_voucher(record: Record, voucher: Voucher, config: NodeConfig, signer: Signer) -> None:
    first, second = voucher.credentials
    peers = tuple(part.peer for part in voucher.witnesses)
    if first.invite == second.invite or peers != (first.peer, second.peer):
        raise PeerError(f"the voucher of {describe(record)} is not of two members")
    _check_credentials(voucher.credentials, config, signer)
    if (voucher.subject.fragment, voucher.subject.epoch) != (record.fragment, record.epoch):
        raise PeerError(f"the voucher of {describe(record)} is of another lineage")
    _check_attestations(voucher.witnesses, str(voucher.subject), config, signer)


def _check_credentials(shown: Sequence[Credential], config: NodeConfig, signer: Signer) -> None:
    if len({each.peer for each in shown}) < len(shown):
        raise PeerError("a merge record that shows two invites for one key")
    if not all(
        _is_signed(c, config.membership_id, config.owner, signer.verify_with_key) for c in shown
    ):
        raise PeerError("a merge record with a false credential")


def _check_attestations(
    parts: Sequence[Contributor], signed: str, config: NodeConfig, signer: Signer
) -> None:
    if not all(has_witnessed(signer, config, signed, part) for part in parts):
        raise PeerError("a merge record whose witnesses have not signed it")
