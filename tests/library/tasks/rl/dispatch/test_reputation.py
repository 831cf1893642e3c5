"""Which workers are asked, after what."""

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.reputation import (
    FAILED_S,
    SUSPENDED_S,
    WORKERS_MAX,
    WorkerReputation,
)

ANNA, BERT = PeerId("anna"), PeerId("bert")


def test_a_worker_that_fails_is_left_alone_longer_each_time_in_a_row() -> None:
    reputation = WorkerReputation()
    assert reputation.failed(ANNA, "silent", 0.0) == FAILED_S
    assert not reputation.may_ask(ANNA, FAILED_S / 2)
    assert reputation.may_ask(ANNA, FAILED_S)
    assert reputation.failed(ANNA, "silent", 5.0) == 2 * FAILED_S
    reputation.gave(ANNA, 5, 10, 0)
    assert reputation.failed(ANNA, "silent", 60.0) == FAILED_S


def test_a_burst_of_failures_counts_once() -> None:
    reputation = WorkerReputation()
    for _ in range(64):
        reputation.failed(ANNA, "it broke off", 0.0)
    assert reputation.may_ask(ANNA, FAILED_S)


def test_a_suspended_worker_is_left_alone_for_long_and_named() -> None:
    reputation = WorkerReputation()
    reputation.suspend(ANNA, "it timed out", 0.0)
    assert not reputation.may_ask(ANNA, SUSPENDED_S - 1)
    assert reputation.may_ask(ANNA, SUSPENDED_S)
    assert reputation.may_ask(BERT, 0.0)
    assert reputation.records[ANNA].last_problem == "it timed out"
    assert reputation.records[ANNA].failures == 1


def test_a_worker_cannot_claim_more_reuse_than_there_was_to_reuse() -> None:
    reputation = WorkerReputation()
    reputation.gave(ANNA, 5, 10, 1 << 40)
    assert reputation.records[ANNA].reused == 10


def test_no_more_workers_are_remembered_than_that() -> None:
    reputation = WorkerReputation()
    reputation.gave(ANNA, 5, 10, 0)
    for number in range(WORKERS_MAX + 5):
        reputation.failed(PeerId(f"w{number}"), "silent", 0.0)
    assert len(reputation.records) == WORKERS_MAX
    assert ANNA in reputation.records
