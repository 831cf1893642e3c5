"""A record proves its weight by the attestations of two invites, and by nothing else."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache

import pytest
from protocol_builders import make_heartbeat

from benchmarks.harness.takeover_runs import new_members
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import wire
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Record, unpack_record
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.trust import witnesses
from p2pdiloco.protocol.trust.merge_limits import is_attested
from p2pdiloco.simulation.machine import KeyedSigner, credential_for, invite_key


@cache
def history() -> tuple[CoreState, Record, Record]:
    """A node, the last merge that it made with others, and the first that it made alone."""
    world = new_members(1)
    alone, *others = world.machines.values()
    world.start_all()
    world.run(until=25.0)
    for machine in others:
        world.leave(machine)
    world.run(until=45.0)
    node = world.node(alone.name).state
    chain = node.registers[0].chain
    assert chain
    last = next(record for record in reversed(chain.records) if record.witnesses)
    return node, last, chain.records[last.version - chain.base]


def check(record: Record) -> None:
    node = history()[0]
    witnesses.check_proof([record], node.config, node.signer)


def test_an_unwitnessed_merge_keeps_the_witnessed_weight_and_proves_it_by_itself() -> None:
    _, witnessed, unwitnessed = history()
    assert (
        unwitnessed.tokens_witnessed == witnessed.tokens_witnessed > 0 and not unwitnessed.witnesses
    )
    for record in (witnessed, unwitnessed):
        check(unpack_record(record.pack()))


def test_one_witnessed_merge_outweighs_any_unwitnessed_tokens() -> None:
    _, witnessed, unwitnessed = history()
    sibling = replace(witnessed, tokens_attested=unwitnessed.tokens_attested)
    assert sibling.weight > replace(unwitnessed, tokens_total=2**60).weight


def test_two_keys_of_one_invite_are_no_witnesses() -> None:
    _, witnessed, _ = history()
    shown = tuple(credential_for(each.peer, invite_key("one")) for each in witnessed.credentials)
    assert not replace(witnessed, credentials=shown).witnesses


def _with_made_up_invite(record: Record) -> Record:
    *kept, last = record.credentials
    grant = last.grant._replace(invite=invite_key("made up"))
    return replace(record, credentials=(*kept, last._replace(grant=grant)))


FORGERIES: dict[str, Callable[[Record], Record]] = {
    "weight": lambda r: replace(r, tokens_attested=r.tokens_attested + 1),
    "total": lambda r: replace(r, tokens_total=r.tokens_total + 1),
    "version": lambda r: replace(r, version=10**6),
    "parent": lambda r: replace(r, parent="0" * 64),
    "fragment": lambda r: replace(r, fragment=1),
    "epoch": lambda r: replace(r, epoch=1),
    "leader": lambda r: replace(
        r, synchronizer=r.credentials[-1].peer, credentials=r.credentials[::-1]
    ),
    "invite": _with_made_up_invite,
    "no invite": lambda r: replace(r, credentials=()),
}


@pytest.mark.parametrize("what", FORGERIES)
def test_attestations_hold_for_their_round_alone(what: str) -> None:
    with pytest.raises(PeerError):
        check(FORGERIES[what](history()[1]))


def test_a_bystander_witnesses_its_round_alone_and_is_no_contributor() -> None:
    node, _, unwitnessed = history()
    other = credential_for(PeerId("slow"), invite_key("slow"))
    signer, config = KeyedSigner(other.peer), replace(node.config, me=other.peer)
    signed = witnesses.attest_as_bystander(signer, config, str(unwitnessed.subject))
    part = witnesses.bystander(other.peer, signed)
    seen = replace(
        unwitnessed, bystander=part, credentials=(*unwitnessed.credentials, other), voucher=None
    )
    check(unpack_record(seen.pack()))
    assert seen.witnesses and seen.tokens == unwitnessed.tokens
    check(replace(unwitnessed, voucher=witnesses.voucher_after(seen, seen.epoch)))
    with pytest.raises(PeerError, match="have not signed"):
        check(replace(seen, tokens_attested=seen.tokens_attested + 1))
    assert not is_attested(signer, config.run_id, str(unwitnessed.subject), part)


def test_a_voucher_cannot_be_raised_or_left_out() -> None:
    _, witnessed, unwitnessed = history()
    assert unwitnessed.voucher
    raised = unwitnessed.voucher.subject._replace(tokens_attested=2**60)
    with pytest.raises(PeerError, match="have not signed"):
        check(replace(unwitnessed, voucher=replace(unwitnessed.voucher, subject=raised)))
    with pytest.raises(PeerError, match="another lineage"):
        check(replace(unwitnessed, fragment=1))
    with pytest.raises(PeerError, match="does not follow"):
        witnesses.check_successor(witnessed, replace(unwitnessed, voucher=None))


def test_heads_of_other_runs_keep_their_three_fields_on_the_wire() -> None:
    heads = (wire.Head(1, "a" * 64, 5), wire.Head(1, "a" * 64, 5, 3))
    short, long = (wire.pack(make_heartbeat(heads=(head,))) for head in heads)
    assert len(long) == len(short) + 2
    assert wire.unpack(long) == make_heartbeat(heads=heads[1:])
