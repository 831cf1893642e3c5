"""Which invite a key belongs to, and what hearsay can change."""

from random import Random

from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.credentials import Credential, Grant
from p2pdiloco.protocol.suspicion import Finding, Suspicion
from p2pdiloco.protocol.wire import Sighting
from p2pdiloco.strategies.quorum.election import draw_places
from tests.support.protocol_builders import OWNER_KEY, B, C, D, Script, make_heartbeat, make_node

X, Y = "1" * 64, "2" * 64


def credential(peer: PeerId, invite: str, expires_at: int = 100) -> Credential:
    return Credential(peer, Grant(invite, expires_at, bytes(64)), bytes(64))


def speak(script: Script, shown: Credential, **changes) -> None:
    heartbeat = make_heartbeat(**changes)
    script.do(events.MessageArrived(shown.peer, heartbeat, shown))


def test_a_key_changes_its_invite_only_for_one_that_lasts_longer() -> None:
    script, invites = Script(make_node()), []
    for invite, expires_at in ((X, 100), (Y, 100), (Y, 200), (X, 100)):
        speak(script, credential(B, invite, expires_at))
        invites.append(script.node.state.keyring.invite_of(B))

    assert invites == [X, X, Y, Y]


def test_only_the_owners_credential_makes_the_owner_count_as_a_member() -> None:
    script = Script(make_node())
    keyring = script.node.state.keyring
    owners = credential(C, OWNER_KEY)
    script.do(events.PeersFound((C,), (owners,)))

    speak(script, credential(B, keyring.invite_of(keyring.me)), is_owner=True)
    assert not keyring.has_several_invites
    speak(script, owners, is_owner=True)
    assert keyring.has_several_invites


def test_a_key_without_a_credential_is_neither_heard_nor_elected() -> None:
    script = Script(make_node())
    script.do(events.PeersFound((C,)))
    script.do(events.MessageArrived(C, make_heartbeat()))
    speak(script, credential(B, X), sightings=(Sighting(C, 1, 9, True, 16.0),))

    assert script.node.state.elections.drawing(0, 0, 0).in_order() == [B]


def test_hearsay_cannot_take_a_member_out_of_the_election() -> None:
    script = Script(make_node())
    speak(script, credential(C, Y))
    speak(script, credential(B, X), sightings=(Sighting(C, 9, 9, False, 0.001),))

    assert script.node.state.membership.candidate(C) == 1.0


def test_evidence_follows_an_invite_from_key_to_key() -> None:
    script = Script(make_node())
    script.do(events.PeersFound((B, C, D), tuple(credential(peer, X) for peer in (B, C, D))))
    for bad in (B, C):
        findings = Finding(bad, "harmful", 0.5), Finding(D, "harmful", -0.5)
        script.do(events.ContributionsScreened(findings))

    assert script.node.state.evidence.suspicions == (Suspicion(PeerId(X), "harmful"),)


def test_many_keys_do_not_crowd_a_member_out_of_a_round() -> None:
    keys = [PeerId(f"key-{index}") for index in range(100)]

    assert {B, C} < set(draw_places([*keys, B, C], 3, lambda peer: peer[:3], Random(1)))
