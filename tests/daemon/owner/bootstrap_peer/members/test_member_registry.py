"""The bootstrap peer tells its owner who comes and goes."""

from protocol_builders import B, C, make_log

from p2pdiloco.display import short_id
from p2pdiloco.protocol import events, wire
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_registry import MemberRegistry
from tests.daemon.training.reporting.test_run_status import Reported


def test_each_arrival_and_departure_is_told_once_under_the_invites_name() -> None:
    run, registry = Reported(is_owner=True, has_learner=False), MemberRegistry(None)

    def news() -> list[str]:
        registry.take_node(run.node, {}, {})
        return registry.news(run.node)

    registry.update(B, invite_name="bob")
    registry.update(C, invite_name="default")
    bob, other = f"member bob ({short_id(B)})", f"member {short_id(C)} (calls itself ann)"
    assert news() == []
    run.beat(B, C, name="ann")
    assert news() == [f"{bob} is here", f"{other} is here"] and news() == []
    run.do(events.MessageArrived(B, wire.Left(incarnation=1)))
    assert news() == [f"{bob} has left"]
    run.now += 600
    run.do(events.Woke())
    assert news() == [f"{other} is silent"]


def test_a_relay_has_no_account_even_while_it_is_offline() -> None:
    registry = MemberRegistry(None)
    for peer in (B, C):
        registry.update(peer, invite="a" * 64)
    registry.take_relays((C,))
    registry.take_relays(())
    assert [account.peer for account in registry.accounts(make_log())] == [B]
