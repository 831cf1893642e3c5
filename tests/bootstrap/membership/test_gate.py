"""Who is a member: certificates, countersignatures, expiry and revocation, without a network."""

from dataclasses import replace

import pytest
from admission_builders import DAY_S, Owner, meet, peer_of

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Revocation, fingerprint
from p2pdiloco_bootstrap.membership import gate as gates
from p2pdiloco_bootstrap.membership.certificate import (
    CERTIFICATE_BYTES_MAX,
    LINKS_MAX,
    Certificate,
    ChainLink,
    Refusal,
    make_certificate,
)
from p2pdiloco_bootstrap.membership.gate import Gate, Verdict
from p2pdiloco_bootstrap.membership.identity import Identity


class Run(Owner):
    """A run with a bootstrap peer, and a clock that tests move."""

    def __init__(self) -> None:
        self.now = 1.8e9
        super().__init__(clock=lambda: self.now)
        self.first = self.bootstrap_peer(Identity.generate())

    def newcomer(self, invite: Identity | None = None, lifetime_s: int = DAY_S) -> Gate:
        identity = Identity.generate()
        return self.gate(identity, self.certificate(identity.peer_id, invite, lifetime_s))

    def member(self, sponsor: Gate | None = None, invite: Identity | None = None) -> Gate:
        gate = self.newcomer(invite)
        assert meet(sponsor or self.first, gate) is None
        return gate

    def judge(self, certificate: Certificate, peer: str | None = None) -> Refusal | None:
        hello = replace(self.first.hello(), certificate=certificate.pack())
        return self.first.judge(peer or certificate.credential.peer, hello)[0]


@pytest.fixture
def run() -> Run:
    return Run()


def test_any_member_admits_a_newcomer_while_the_owner_is_offline(run: Run) -> None:
    member, newcomer = run.member(), run.newcomer()
    assert not member.admits(peer_of(newcomer))
    assert meet(member, newcomer) is None
    assert member.admits(peer_of(newcomer)) and newcomer.admits(peer_of(member))


def test_a_copied_certificate_is_of_no_use(run: Run) -> None:
    certificate, thief = run.member().certificate, PeerId(Identity.generate().peer_id)
    assert run.judge(certificate, thief) is Refusal.COPIED
    renamed = ChainLink(certificate.credential._replace(peer=thief))
    assert run.judge(replace(certificate, links=(renamed,))) is Refusal.FORGED


def test_a_certificate_of_another_run_is_refused_even_from_the_same_owner(run: Run) -> None:
    other = Owner("cd" * 16, run.key, run.clock).certificate(Identity.generate().peer_id)
    assert run.judge(other) is Refusal.OTHER_MEMBERSHIP
    assert run.judge(replace(other, membership_id=run.membership_id)) is Refusal.FORGED


def test_only_the_owner_can_grant_an_invite_or_prolong_it(run: Run) -> None:
    peer, invite = Identity.generate().peer_id, Identity.generate()
    assert run.judge(Owner(clock=run.clock).certificate(peer)) is Refusal.FORGED
    grant = run.certificate(peer, invite).credential.grant._replace(expires_at=2**35)
    assert run.judge(make_certificate(run.membership_id, grant, invite, peer)) is Refusal.FORGED


@pytest.mark.parametrize("certificate", [b"", b"\xc1", b"\x90", bytes(CERTIFICATE_BYTES_MAX + 1)])
def test_garbage_is_refused(run: Run, certificate: bytes) -> None:
    assert (
        run.first.judge("peer", replace(run.first.hello(), certificate=certificate))[0]
        is Refusal.MALFORMED
    )


def test_membership_outlives_the_invite_but_a_late_newcomer_is_refused(run: Run) -> None:
    indirect, other, late = run.member(run.member()), run.member(), run.newcomer()
    run.now += 400 * DAY_S
    assert meet(other, indirect) is None
    assert meet(other, late) is Refusal.EXPIRED
    assert late.complaint == f"{peer_of(other)[-8:]} refuses this node: an expired invite"


def test_holders_of_an_expired_invite_cannot_backdate_each_other(run: Run) -> None:
    keys, then = [Identity.generate(), Identity.generate()], int(run.now)
    a, b = (run.certificate(key.peer_id) for key in keys)
    run.now += 2 * DAY_S
    b_by_a = b.extended(b.countersign(keys[0], then), a)
    for sponsor in (b, b_by_a, replace(b_by_a, links=b_by_a.links[:1])):
        assert run.judge(a.extended(a.countersign(keys[1], then), sponsor)) is Refusal.FORGED


def test_a_countersignature_from_after_the_expiry_is_refused(run: Run) -> None:
    key = Identity.generate()
    sponsor, late = run.gate(key), run.newcomer().certificate
    meet(run.first, sponsor)
    run.now += 2 * DAY_S
    signed = late.extended(late.countersign(key, int(run.now)), sponsor.certificate)
    assert run.judge(signed) is Refusal.FORGED


def test_the_longest_chain_fits_and_the_bootstrap_peer_shortens_it(run: Run) -> None:
    last = run.member()
    while len(last.certificate.links) < LINKS_MAX:
        last = run.member(last)
    assert run.member(last).certificate.admitted_at is None
    admitted_at = last.certificate.admitted_at
    run.now += 2 * DAY_S
    assert meet(run.first, last) is None
    assert (len(last.certificate.links), last.certificate.admitted_at) == (2, admitted_at)


def test_a_revoked_member_is_refused_at_once_and_is_shown_the_order(run: Run) -> None:
    member = run.member()
    run.revoke(Revocation(members=(PeerId(peer_of(member)),)))
    assert not run.first.admits(peer_of(member))
    assert meet(run.first, member) is Refusal.REVOKED
    assert member.refusal_of(member.certificate) is Refusal.REVOKED


def test_a_closed_invite_admits_only_those_who_were_kept(run: Run) -> None:
    invite = Identity.generate()
    kept, dropped = run.member(invite=invite), run.member(invite=invite)
    run.revoke(Revocation(invites=(invite.public_key,), kept=(fingerprint(peer_of(kept)),)))
    assert meet(run.first, kept) is None
    assert meet(run.first, dropped) is Refusal.REVOKED_INVITE
    assert meet(run.first, run.newcomer(invite)) is Refusal.REVOKED_INVITE
    assert run.judge(run.certificate(peer_of(dropped))) is None, "a new invite lets it return"


def test_a_newcomer_learns_in_its_first_handshake_who_is_revoked(run: Run) -> None:
    revoked = run.member()
    run.revoke(Revocation(members=(PeerId(peer_of(revoked)),)))
    assert meet(run.member(), revoked) is Refusal.REVOKED


def test_a_revoked_sponsor_vouches_for_nobody_but_another_can_replace_it(run: Run) -> None:
    sponsor = run.member()
    renewed, absent = run.member(sponsor), run.member(sponsor)
    run.revoke(Revocation(members=(PeerId(peer_of(sponsor)),)))
    other = run.member()
    meet(other, renewed)
    run.now += 2 * DAY_S
    assert meet(other, renewed) is None
    assert meet(other, absent) is Refusal.EXPIRED


@pytest.mark.parametrize("place", [0, 1], ids=["the sponsor's sponsor", "the sponsor"])
@pytest.mark.parametrize("how", ["by name", "with its invite", "kept"])
def test_no_chain_outlives_an_invite_through_a_member_that_is_shut_out_in_any_way(
    run: Run, how: str, place: int
) -> None:
    """Such a member could backdate an admission. One that is kept still vouches."""
    invites = [Identity.generate(), Identity.generate()]
    upper = run.member(invite=invites[0])
    chain = [upper, run.member(upper, invites[1])]
    holder = run.member(chain[-1]).certificate
    run.now += 2 * DAY_S
    assert run.judge(holder) is None
    peer, closed = PeerId(peer_of(chain[place])), (invites[place].public_key,)
    revocations = {
        "by name": Revocation(members=(peer,)),
        "with its invite": Revocation(invites=closed),
        "kept": Revocation(invites=closed, kept=(fingerprint(peer),)),
    }
    run.revoke(revocations[how])
    expected = None if how == "kept" else Refusal.EXPIRED
    assert run.judge(holder) is expected
    assert run.first.admits(holder.credential.peer) == (expected is None)


def test_a_member_cannot_spoil_our_certificate_or_our_log(run: Run) -> None:
    newcomer, sponsor = run.newcomer(), run.member()
    before, stranger = newcomer.certificate, Owner()
    newcomer.judge(peer_of(sponsor), sponsor.hello())
    false_order = stranger.revoke(Revocation(members=(PeerId(peer_of(newcomer)),)))
    verdict = Verdict(None, before.countersign(stranger.key, 0), (false_order,))
    newcomer.take_verdict(peer_of(sponsor), verdict)
    assert newcomer.certificate == before and newcomer.refusal_of(before) is None


def test_a_dht_record_counts_only_with_the_credential_of_its_own_peer(run: Run) -> None:
    member, made_up = run.member(), Identity.generate().peer_id
    assert run.first.accepts_record(peer_of(member), member.record_proof())
    for proof in (None, "text", b"", member.record_proof()):
        assert not run.first.accepts_record(made_up, proof)
    run.revoke(Revocation(members=(PeerId(peer_of(member)),)))
    assert not run.first.accepts_record(peer_of(member), member.record_proof())


def test_strangers_cannot_fill_the_memory_or_hide_the_refusals_of_members(run: Run) -> None:
    member = peer_of(run.member())
    for number in range(1000):
        run.first.count(str(number), Refusal.MISSING)
    run.first.count(member, Refusal.REVOKED)
    assert run.first.refusals == {"no certificate": 1000, "a revoked member": 1}
    assert len(run.first.refusals_by_peer) == gates.STRANGERS_COUNTED + 1
