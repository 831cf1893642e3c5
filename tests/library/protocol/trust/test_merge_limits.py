"""What anybody can check of a robust run's record."""

from dataclasses import replace

import pytest
from protocol_builders import RUN, A, B, C, D, FakeSigner, make_config, make_record

from p2pdiloco.errors import PeerError
from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.planning.gain import MERGES_MIN
from p2pdiloco.protocol.signed.lineage import Contributor
from p2pdiloco.protocol.trust.merge_limits import (
    PLANNED_STEPS_MAX,
    STEPS_RATIO_MAX,
    check_successor,
    counted_steps,
    is_attested,
    next_norm_limit,
    norm_limit_after,
    steps_limit,
    validation_error,
)

CONFIG, SIGNER = make_config(step_tokens_max=100), FakeSigner(A)
H = CONFIG.times.inner_steps
PLANNED = replace(CONFIG, adaptive=Payloads(num_values=1000, density=None))


def test_an_attestation_holds_only_for_its_counters_round_and_run() -> None:
    record = make_record()
    part, subject = record.contributors[0], str(record.subject)
    assert is_attested(SIGNER, RUN, subject, part)
    assert not is_attested(SIGNER, "another", subject, part)
    assert not is_attested(SIGNER, RUN, record.digest, part)
    for changed in ({"tokens": 101}, {"steps": 11}, {"peer": D}, {"attestation": None}):
        assert not is_attested(SIGNER, RUN, subject, replace(part, **changed))


@pytest.mark.parametrize(
    ("steps", "counted"),
    [
        ((20, 20, 1000), [20, 20, 1000]),
        ((20, 20, 10**9), [20, 20, STEPS_RATIO_MAX * 20]),
        ((10**9,), [STEPS_RATIO_MAX * H]),
    ],
)
def test_steps_count_up_to_a_multiple_of_the_others(steps, counted) -> None:
    assert counted_steps([Contributor(B, 1, num) for num in steps], CONFIG, False) == counted


@pytest.mark.parametrize(
    ("changes", "claimed", "counted"),
    [
        ({}, 2000, 2000),
        ({}, 10**9, PLANNED_STEPS_MAX),
        ({"adaptive": None}, 2000, STEPS_RATIO_MAX * H),
    ],
)
def test_a_lone_fast_member_counts_for_a_planned_period(changes, claimed, counted) -> None:
    config, parts = replace(PLANNED, **changes), [Contributor(B, 1, claimed), Contributor(C, 1, 5)]
    assert counted_steps(parts, config, False) == [counted, 5]
    assert steps_limit(None, parts, config) >= counted + 5


def test_planned_periods_are_a_small_share_of_a_run() -> None:
    config = replace(PLANNED, end_tokens=MERGES_MIN * 3000 * PLANNED.step_tokens_max)
    parts = [Contributor(peer, 1, 10**9) for peer in (B, C, D)]
    assert counted_steps(parts[:1], config, False) == [3000]
    assert steps_limit(None, parts, config) == 3000


def test_a_record_can_be_false_on_its_face() -> None:
    record = make_record()
    unsigned = (replace(record.contributors[0], tokens=99),)
    hastened = (replace(record.contributors[0], rate=4.0), *record.contributors[1:])
    flawed = {
        "rates of their own": replace(record, contributors=hastened),
        "twice": replace(record, contributors=record.contributors * 2),
        "more tokens": make_record(tokens={B: 10**9, C: 100}),
        "larger": replace(record, norm=2.0, norm_limit=1.0),
        "not signed": replace(record, contributors=unsigned),
    }
    assert validation_error(record, CONFIG, SIGNER) is None
    for words, each in flawed.items():
        assert words in (validation_error(each, CONFIG, SIGNER) or "")


def test_a_record_keeps_the_limits_that_follow_from_its_parent() -> None:
    parent = make_record()
    record = make_record(parent)
    check_successor(parent, record, CONFIG)
    colluding = tuple(Contributor(peer, 10**9, 10**8) for peer in (B, C))
    for words, changed in {
        "norm limit": {"norm_limit": 5.0},
        "progress": {"progress": 11},
        "far more tokens": {"contributors": colluding},
    }.items():
        with pytest.raises(PeerError, match=words):
            check_successor(parent, replace(record, **changed), CONFIG)


def test_the_norm_limit_follows_the_norms_slowly() -> None:
    assert next_norm_limit(0.0, 0.0) == 0
    assert [next_norm_limit(norm, 10.0) for norm in (0.0, 3.0, 10.0)] == [8.0, 12.0, 20.0]


@pytest.mark.parametrize(
    ("rolls_out", "norm", "limit"), [(True, 0.0, 10.0), (True, 0.1, 8.0), (False, 0.0, 8.0)]
)
def test_an_rl_step_without_advantages_keeps_the_limit(
    rolls_out: bool, norm: float, limit: float
) -> None:
    config = replace(CONFIG, rolls_out=rolls_out)
    parent = replace(make_record(), norm=norm, norm_limit=10.0)
    assert norm_limit_after(parent, config=config) == limit


def test_keys_of_one_member_do_not_vouch_for_each_others_steps() -> None:
    honest, keys = Contributor(B, 1, 1, member=1), [Contributor(B, 1, 10**6)] * 10
    assert counted_steps(keys, CONFIG, False) == [10**6] * 10
    alone = counted_steps([honest, keys[0]], CONFIG, False)
    assert set(counted_steps([honest, *keys], CONFIG, False)) == set(alone) and max(alone) < 10**6


def test_made_up_contributors_add_one_period_each() -> None:
    parts = [Contributor(B, 1, 10**9, member=number) for number in range(64)]
    assert steps_limit(None, parts, CONFIG) < 2 * 64 * H
