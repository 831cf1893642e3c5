"""The owner's log of orders."""

from dataclasses import replace

import pytest
from protocol_builders import OWNER, A, B, C, FakeSigner, issue, make_log

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.signed.orders import (
    Amendment,
    Finish,
    OrderLog,
    Revocation,
    fingerprint,
    unpack_order,
)

INVITE = "ab" * 32


def test_orders_are_numbered_and_survive_their_bytes() -> None:
    orders = issue(Revocation((B,), (INVITE,), (fingerprint(C),)), Amendment(0.1), Finish())
    assert [order.number for order in orders] == [1, 2, 3]
    assert [unpack_order(order.pack()) for order in orders] == orders


def test_only_what_the_owner_signed_for_this_run_is_taken() -> None:
    [order] = issue(Amendment(0.1))
    with pytest.raises(PeerError, match="has not signed"):
        make_log().add(replace(order, body=Finish()))
    with pytest.raises(PeerError, match="has not signed"):
        OrderLog("another", "another", OWNER, FakeSigner(A).verify).add(order)
    with pytest.raises(PeerError, match="has not signed"):
        make_log().issue(Finish(), 0.0, FakeSigner(B).sign)


def test_a_value_out_of_range_is_not_issued() -> None:
    with pytest.raises(PeerError, match="not an order"):
        issue(Amendment(inner_learning_rate=-1.0))


def test_logs_agree_in_any_order_of_arrival_even_if_a_number_was_used_twice() -> None:
    orders = [*issue(Amendment(0.1), Amendment(0.2)), *issue(Finish(), Amendment(0.3))]
    one, other = make_log(*orders), make_log(*reversed(orders))
    assert (one.orders, one.checksum) == (other.orders, other.checksum)
    assert one.amendment == other.amendment and one.has_finish
    assert not one.add(orders[0])


def test_a_closed_invite_admits_only_those_that_every_closing_keeps() -> None:
    first, second = (tuple(map(fingerprint, kept)) for kept in ((A, B), (A, C)))
    log = make_log(*issue(Revocation((), (INVITE,), first), Revocation((), (INVITE,), second)))
    assert [peer for peer in (A, B, C) if not log.revocation_of(peer, INVITE)] == [A]
    assert not log.revocation_of(B, "cd" * 32)


def test_a_member_that_is_revoked_by_name_is_out_with_any_invite() -> None:
    log = make_log(*issue(Revocation((B,))))
    assert log.revocation_of(B) and log.revocation_of(B, INVITE) and not log.revocation_of(A)


def test_a_version_falls_under_the_newest_amendment_that_has_begun() -> None:
    early, late = issue(Amendment(0.1, from_version=5), Amendment(0.2, from_version=9))
    log = make_log(early, late)
    assert [log.amendment_for(version) for version in (4, 5, 8, 9)] == [None, early, early, late]
