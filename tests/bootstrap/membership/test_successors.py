"""A membership outlives its runs, and peers of other runs or protocols share next to nothing."""

from dataclasses import replace

import msgpack
import pytest
from admission_builders import Owner, meet, peer_of

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import ORDERS_MAX, Amendment, Finish, Order, Revocation
from p2pdiloco.protocol.wire import PROTOCOL_VERSION, Seal
from p2pdiloco_bootstrap.membership.certificate import Refusal
from p2pdiloco_bootstrap.membership.gate import (
    HELLO,
    TOO_OLD,
    VERDICT,
    Gate,
    HeldRun,
    pack,
    unpack,
    unpack_hello,
)
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.storage.order_file import empty_log

FIRST = HeldRun("ab" * 16, 0)
SECOND = HeldRun("cd" * 16, 1)


@pytest.fixture
def owner() -> Owner:
    return Owner(FIRST.id)


def member(owner: Owner, run: HeldRun | None) -> tuple[Gate, list[Order]]:
    """Returns a member's gate, and the orders that it has taken."""
    identity = Identity.generate()
    log = empty_log(owner.membership_id, owner.key.public_key)
    gate = Gate(identity, owner.key.public_key, owner.certificate(identity.peer_id), log)
    if run:
        gate.hold(run)
    return gate, log.orders


def test_a_successor_takes_the_revocations_of_its_predecessor_and_no_other_order(
    owner: Owner,
) -> None:
    finish = owner.log.issue(Finish(), 0, owner.key.sign)
    revocation = owner.revoke(Revocation((PeerId("eve"),)))
    log = empty_log(FIRST.id, owner.key.public_key, SECOND.id)
    assert log.add(revocation) and log.revocation_of("eve")
    with pytest.raises(PeerError, match="has not signed for this run"):
        log.add(finish)
    with pytest.raises(PeerError, match="has not signed for this run"):
        owner.log.add(log.issue(Finish(), 0, owner.key.sign))


def test_a_log_may_begin_with_a_revocation_of_any_number(owner: Owner) -> None:
    unsigned = Order(ORDERS_MAX, 0, Revocation((PeerId("eve"),)))
    log = empty_log(FIRST.id, owner.key.public_key, SECOND.id)
    log.add(replace(unsigned, signature=owner.key.sign(unsigned.bytes_to_sign(FIRST.id))))
    log.issue(Amendment(end_tokens=10), 0, owner.key.sign)
    seal = Seal((), log.last_number)
    assert seal.holds_under(log)
    log.issue(Amendment(end_tokens=20), 0, owner.key.sign)
    assert not seal.holds_under(log)


@pytest.mark.parametrize("run", [SECOND, None])
def test_a_member_of_another_run_or_of_none_gets_only_revocations(
    owner: Owner, run: HeldRun | None
) -> None:
    first = owner.bootstrap_peer(Identity.generate())
    first.hold(FIRST)
    other, taken = member(owner, run)
    revoked, _ = member(owner, run)
    owner.log.issue(Finish(), 0, owner.key.sign)
    revocation = owner.revoke(Revocation((PeerId(peer_of(revoked)),)))
    assert first.judge(peer_of(other), other.hello())[1].orders == (revocation,)
    assert meet(first, other) is None and taken == [revocation]
    assert first.admits(peer_of(other)) and not first.shares_run(peer_of(other))
    assert other.runs == {peer_of(first): FIRST}
    assert meet(other, revoked) is Refusal.REVOKED
    assert first.judge(peer_of(other), other.hello())[1].orders == ()


def test_a_member_that_gets_the_spec_shares_the_run_and_its_orders(owner: Owner) -> None:
    first = owner.bootstrap_peer(Identity.generate())
    first.hold(FIRST)
    finish = owner.log.issue(Finish(), 0, owner.key.sign)
    newcomer, taken = member(owner, None)
    meet(first, newcomer)
    newcomer.hold(FIRST)
    meet(first, newcomer)
    assert first.shares_run(peer_of(newcomer)) and taken == [finish]


def greeting_of(gate: Gate, **fields: object) -> bytes:
    return bytes(msgpack.packb({"certificate": gate.certificate.pack(), **fields}))


@pytest.mark.parametrize("fields", [{"orders": [0, 0]}, {"protocol": PROTOCOL_VERSION - 1}])
def test_an_older_peer_is_refused_with_the_line_that_updates_it(
    owner: Owner, fields: dict[str, object]
) -> None:
    ours, _ = member(owner, FIRST)
    older = owner.bootstrap_peer(Identity.generate())
    refusal, verdict = ours.judge(peer_of(older), unpack_hello(greeting_of(older, **fields)))
    assert refusal is Refusal.OLDER and not ours.admits(peer_of(older))
    assert unpack(VERDICT, pack(VERDICT, verdict)).refusal == TOO_OLD
    assert verdict.countersignature is None and ours.owners_protocol < PROTOCOL_VERSION
    assert meet(ours, older) is None and ours.owners_protocol == PROTOCOL_VERSION


def test_a_member_that_comes_back_newer_is_refused_whatever_else_it_says(owner: Owner) -> None:
    ours, _ = member(owner, FIRST)
    other, _ = member(owner, FIRST)
    meet(ours, other)
    newer = greeting_of(other, protocol=PROTOCOL_VERSION + 1, run="a new form", orders=None)
    assert ours.judge(peer_of(other), unpack_hello(newer))[0] is Refusal.NEWER
    assert ours.has_met_newer_protocol and not ours.admits(peer_of(other))
    assert ours.owners_protocol == PROTOCOL_VERSION


def test_a_stranger_cannot_tell_anybody_to_update(owner: Owner) -> None:
    ours, _ = member(owner, FIRST)
    stranger = Owner(FIRST.id).bootstrap_peer(Identity.generate())
    hello = unpack_hello(greeting_of(stranger, protocol=PROTOCOL_VERSION + 1))
    assert ours.judge(peer_of(stranger), hello)[0] is Refusal.FORGED
    assert not ours.has_met_newer_protocol and ours.owners_protocol == PROTOCOL_VERSION


def test_the_start_of_a_handshake_never_changes(owner: Owner) -> None:
    gate, _ = member(owner, FIRST)
    hello = msgpack.unpackb(pack(HELLO, gate.hello()))
    assert (hello["certificate"], hello["protocol"]) == (gate.certificate.pack(), PROTOCOL_VERSION)
    assert msgpack.unpackb(hello["certificate"]).keys() == {"run_id", "links"}
