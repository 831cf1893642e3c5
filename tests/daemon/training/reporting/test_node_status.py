"""The status shows a state's digest only beside the record that this state is meant to follow."""

from dataclasses import replace

import pytest
from protocol_builders import digest, training
from tiny_run import FRAGMENTS, GENESIS

from p2pdiloco.optim.replica import Replica
from p2pdiloco_daemon.training.reporting.node_status import DIGEST_SHOWN, _fragment


@pytest.mark.parametrize(
    ("version", "is_the_records", "is_catching_up", "is_shown"),
    [
        pytest.param(1, True, False, True, id="at rest"),
        pytest.param(1, True, True, True, id="before a catch-up loads anything"),
        pytest.param(2, False, True, False, id="the next version"),
        pytest.param(2, False, False, False, id="our own merge"),
        pytest.param(1, False, True, False, id="the same version of another lineage"),
        pytest.param(1, False, False, True, id="a divergence is not hidden"),
    ],
)
def test_a_state_that_the_core_does_not_know_yet_is_not_shown(
    version: int, is_the_records: bool, is_catching_up: bool, is_shown: bool
) -> None:
    view = replace(training(version=1).node.read.fragment(0), is_catching_up=is_catching_up)
    assert view.head
    held = view.head.state_digest if is_the_records else digest("another state")
    replica = Replica(
        FRAGMENTS, outer_learning_rate=0.7, outer_momentum=0.9, wire="float32", merge_rule="mean"
    )
    replica.put(replace(GENESIS[0], version=version, digest=held))
    assert _fragment(view, replica, 0.0).digest == (held[:DIGEST_SHOWN] if is_shown else None)
