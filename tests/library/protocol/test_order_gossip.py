"""Orders spread with heartbeats."""

from dataclasses import replace

from protocol_builders import B, C, issue, make_log, sent, training

from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.signed.orders import Amendment, Finish, Revocation
from p2pdiloco.protocol.wire import Ordered


def test_a_new_order_is_saved_and_passed_on_once() -> None:
    script, message = training(B, C), Ordered(tuple(issue(Amendment(end_tokens=10))))
    done = script.hear(B, message)
    assert done[0] == actions.SaveOrders() and actions.Send(C, message) in done
    assert script.hear(C, message) == []


def test_a_heartbeat_is_answered_with_the_orders_that_its_sender_lacks() -> None:
    script, orders = training(B, C), issue(Amendment(0.1), Amendment(0.2), Amendment(0.3))
    script.do(events.OrdersFound(tuple(orders)))

    def answer(*held: int) -> set[int]:
        log = make_log(*(orders[number - 1] for number in held))
        script.now += 0.1
        done = script.beat(B, orders=(len(held), log.checksum))
        return {order.number for message in sent(done, Ordered) for order in message.orders}

    assert answer(1, 2, 3) == set()
    assert answer(1) == {2, 3}
    assert answer(1, 3) >= {2}


def test_a_false_order_is_refused_and_the_true_ones_before_it_are_kept() -> None:
    script, [true] = training(B), issue(Amendment(0.1))
    done = script.hear(B, Ordered((true, replace(true, body=Finish()))))
    state = script.node.state
    assert actions.SaveOrders() in done and not state.is_ending and not state.is_trusted(B)


def test_a_revoked_member_is_dropped_and_does_not_come_back() -> None:
    script = training(B, C)
    script.do(events.OrdersFound(tuple(issue(Revocation((B,))))), events.PeersFound((B, C)))
    script.beat(B)
    assert list(script.node.state.membership.members) == [C]
    assert script.node.state.refusals == {"a message of a revoked member": 1}
