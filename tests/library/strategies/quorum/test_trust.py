"""What a synchronizer checks of its contributors."""

from dataclasses import replace

import pytest
from protocol_builders import GENESIS, A, B, C, D, make_record, ready, training

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.suspicion import Finding
from p2pdiloco.strategies.quorum.round import Pulled, Round
from p2pdiloco.strategies.quorum.synchronizer import _mismatch

ROUND = RoundId(0, 1, 0, 0)


def pulled_round(tokens: dict[PeerId, int]) -> Round:
    round_ = Round(ROUND, GENESIS[0], tuple(tokens), 1, 0, 0.0, 20.0)
    for part in make_record(tokens=tokens, synchronizer=A).contributors:
        report = ready(ROUND, part.steps, part.tokens)
        round_.reports[part.peer] = replace(report, attestation=part.attestation)
        round_.pulled[part.peer] = Pulled(part.tokens, part.steps)
    return round_


def test_a_report_must_be_signed_and_the_payload_be_the_signed_one() -> None:
    synchronizer, round_ = training(B).node.strategy.synchronizer, pulled_round({B: 100})
    report = round_.reports[B]
    synchronizer._check_report(round_, B, report)
    with pytest.raises(PeerError, match="not signed"):
        synchronizer._check_report(round_, B, replace(report, tokens=101))
    assert report.attestation
    got = events.ContributionPulled(ROUND, B, 10, 100, *report.attestation[:2])
    assert _mismatch(report, got) is None
    assert _mismatch(report, replace(got, payload_digest="0" * 64))


def test_impossible_tokens_are_screened_but_not_merged() -> None:
    state, round_ = (
        training(B, C, step_tokens_max=100).node.state,
        pulled_round({A: 100, B: 100, C: 10**6}),
    )
    everybody = round_.parts
    state.trust.screen(round_)
    assert state.out == [actions.ScreenContributions(ROUND, everybody)]
    assert list(round_.pulled) == [A, B] and round_.refused[C].startswith("left out")


@pytest.mark.parametrize(("suspects", "merged"), [((B,), [A, C, D]), ((B, C, D), [A, B, C, D])])
def test_suspects_are_left_out_unless_they_are_most(suspects, merged) -> None:
    state, round_ = training(B, C, D).node.state, pulled_round(dict.fromkeys((A, B, C, D), 100))
    for peer in suspects:
        state.evidence.add(Finding(peer, "harmful", 1.0))
    state.trust.screen(round_)
    assert list(round_.pulled) == merged
