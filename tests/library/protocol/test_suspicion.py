"""Findings add up to suspicions, and suspicions to accusations."""

import pytest
from protocol_builders import B

from p2pdiloco.protocol.suspicion import Evidence, Finding, Suspicion, accusations

HARMFUL = Suspicion(B, "harmful")


def test_a_suspicion_needs_several_findings_and_lasts_until_none_is_left() -> None:
    evidence, held = Evidence(), []
    for amount in (-5.0, 0.5, 0.5, 9.0, -1.5, -0.5):
        evidence.add(Finding(B, "harmful", amount))
        held.append(HARMFUL in evidence.suspicions)
    assert held == [False, False, True, True, True, False]


def test_evidence_fades_only_for_the_given_faults() -> None:
    evidence = Evidence()
    evidence.add(Finding(B, "harmful", 1.0))
    evidence.add(Finding(B, "withholding", 1.0))
    evidence.fade(["withholding"], 1.0)
    assert evidence.suspicions == (HARMFUL,)


@pytest.mark.parametrize(("num_voters", "needed"), [(2, 2), (4, 2), (6, 3), (8, 3), (64, 22)])
def test_it_takes_more_than_a_third_to_name_a_member(num_voters: int, needed: int) -> None:
    assert not accusations([[HARMFUL]] * (needed - 1), num_voters)
    assert accusations([[HARMFUL]] * needed, num_voters)[B].num_accusers == needed


def test_a_voter_counts_once() -> None:
    assert not accusations([[HARMFUL, HARMFUL, Suspicion(B, "inflated")]], 3)
