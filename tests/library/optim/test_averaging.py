from collections.abc import Sequence

import pytest
from protocol_builders import make_records

from p2pdiloco.optim.averaging import VERSIONS_APART_MAX, Average, Position, is_averaged
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.spec import RunSpec


def at(records: Sequence[Record]) -> Position:
    return Position(records[-1].version, records[-1].state_digest, records)


def mean_progress(rounds: Sequence[int]) -> tuple[float, Average]:
    """Averages a model whose one value is its round."""
    average, value = Average.of(Position(rounds[0], "")), float(rounds[0])
    for position in (Position(version, "") for version in rounds[1:]):
        if average.is_due(position) or position.version == rounds[-1]:
            average, share = average.followed_by(position)
            value += share * (position.version - value)
    return value, average


@pytest.mark.parametrize("length", [100, 1000, 10_000])
def test_the_averaged_models_are_a_tenth_of_the_run_old_and_few(length: int) -> None:
    value, average = mean_progress(range(1, length + 1))
    assert value / length == pytest.approx(0.9, abs=0.01)
    assert average.weight == pytest.approx(1) and average.num_samples < 600


def test_a_newcomer_weighs_its_models_evenly_and_knows_that_they_are_few() -> None:
    value, average = mean_progress(range(1000, 1031))
    assert 1014 < value < 1020 and average.weight < 0.5


def test_after_a_long_absence_the_old_models_hardly_count() -> None:
    assert mean_progress([*range(1, 101), 200])[0] > 199


def test_a_rollback_or_another_lineage_starts_the_average_anew() -> None:
    records = make_records(10)
    average = Average.of(at(records[:8]))
    assert average.followed_by(at(records))[1] < 1
    assert average.followed_by(at(records[:8])) == (average, 0)
    for left in (records[:7], records[:7] + make_records(3, records[6], branch="other")):
        assert average.is_due(at(left))
        assert average.followed_by(at(left)) == (Average.of(at(left)), 1)


def test_a_sample_is_due_while_the_records_still_reach_the_last() -> None:
    assert Average(10**6, "", 10**6).is_due(Position(10**6 + VERSIONS_APART_MAX, ""))


def test_runs_of_earlier_releases_are_not_averaged() -> None:
    assert not is_averaged(RunSpec(name="a"))
    assert is_averaged(RunSpec.model_validate({"name": "a", "inner": {"schedule": "linear"}}))
