"""Disputes, audits and what follows from them."""

from dataclasses import replace

from protocol_builders import B, C, D, make_node, make_record, sent, signed, training

from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.wire import Committed, Disputed, tag_of_peer

RECORD = make_record()


def test_a_dispute_is_audited_and_not_believed() -> None:
    script = training(B, C, D)
    assert script.hear(D, Disputed(RECORD)) == [actions.AuditMerge(RECORD, (D, B))]
    assert script.hear(C, Disputed(RECORD)) == []
    script.do(events.MergeAudited(RECORD))
    state = script.node.state
    assert not state.faulty and state.is_trusted(B) and not state.is_trusted(D)


def test_a_dispute_without_inputs_costs_the_synchronizer_nothing() -> None:
    script = training(B, C, D)
    for _ in range(8):
        assert actions.AuditMerge(RECORD, (D, B)) in script.hear(D, Disputed(RECORD))
        script.beat(B)
        script.do(events.AuditFailed(RECORD, "gone", withheld=True))
        assert script.hear(D, Disputed(RECORD)) == []
        script.now += 121.0
    assert not script.node.state.evidence.suspicions


def test_a_proof_is_passed_on_until_all_have_it_and_survives_a_restart() -> None:
    script = training(B, C, D)
    script.hear(D, Disputed(RECORD))
    assert actions.Send(C, Disputed(RECORD)) in script.do(events.MergeAudited(RECORD, "wrong"))
    script.now += 0.1
    assert sent(script.beat(C), Disputed)
    assert not sent(script.beat(D, proofs=(tag_of_peer(B),)), Disputed)
    restarted = make_node(saved=script.node.save()).state
    assert restarted.proofs == {B: RECORD} and restarted.faulty[B].proof == RECORD.digest


def test_made_up_counters_convict_the_synchronizer_without_an_audit() -> None:
    script, parts = training(B, C), (replace(RECORD.contributors[1], tokens=200),)
    done = script.hear(B, Committed(signed(replace(RECORD, contributors=parts))))
    assert not any(isinstance(action, actions.CatchUp | actions.AuditMerge) for action in done)
    assert list(script.node.state.proofs) == [B]


def test_a_record_that_its_synchronizer_did_not_sign_convicts_nobody() -> None:
    script = training(B, C, D)
    script.hear(D, Disputed(replace(RECORD, contributors=RECORD.contributors * 2)))
    assert not script.node.state.faulty and not script.node.state.is_trusted(D)


def test_contributors_that_nobody_knows_do_not_keep_a_merge_from_being_audited() -> None:
    script = training(B)
    record = make_record(tokens={B: 100, PeerId("made-up"): 100})
    script.hear(B, Committed(record))
    done = script.do(events.StateReached(0, 1, record.state_digest, record))
    assert actions.AuditMerge(record, (B,)) in done
