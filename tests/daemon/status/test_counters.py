"""No counter of `/metrics` falls, whatever happens to the totals behind it."""

import random
from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.metrics import SERIES_MAX, Counters, metrics_text, totals_of
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from tests.daemon.status.test_view import status
from tests.daemon.training.reporting.test_run_status import Reported
from tests.daemon.training.reporting.test_status import STEP


def counters_in(shown: view.Status) -> dict[tuple[str, ...], float]:
    families = text_string_to_metric_families(metrics_text(shown))
    samples = (each for family in families if family.type == "counter" for each in family.samples)
    return {(each.name, *each.labels.values()): each.value for each in samples}


def assert_none_fell(before: dict[tuple[str, ...], float], shown: view.Status) -> None:
    after = counters_in(shown)
    assert {key: value for key, value in before.items() if after.get(key, -1) < value} == {}
    before.update(after)


@pytest.mark.parametrize("seed", range(3))
def test_every_counter_only_rises_while_all_totals_jump_and_vanish(seed: int) -> None:
    rng, counters, shown = random.Random(seed), Counters({}), status()
    totals, seen = totals_of(shown), {}
    assert {f"p2pdiloco_{name}" for name in totals} >= {key[0] for key in counters_in(shown)}
    for _ in range(20):
        jumped = {
            name: {labels: rng.randrange(100) for labels in series if rng.random() < 0.8}
            for name, series in totals.items()
        }
        assert_none_fell(seen, replace(shown, counters=counters.take(jumped)))
    assert len(seen) > 25


def test_a_node_counts_on_through_restarts_revisions_and_forgotten_reasons() -> None:
    run, seen = Reported(), {}
    learner, ledger = run.reporter.learner, run.node.state.ledger
    story = [
        lambda: learner.take(replace(STEP, step=5000, steps=5000), 0.0),
        lambda: ledger.step(0, 100),
        lambda: ledger.settle(0, 6, merged=0, offered=80, kind="rejected", reason="late"),
        lambda: run.node.state.refusals.update(rare=3),
        lambda: learner.take(learners.Died("killed", 1.0), 0.0),
        lambda: learner.take(messages.Ready(5, "cpu", 4700), 0.0),
        lambda: learner.take(replace(STEP, step=4701), 0.0),
        lambda: ledger.revise(0, 6, 80),
        run.node.state.refusals.clear,
        lambda: run.node.state.refusals.update(rare=1),
    ]
    for happen in story:
        happen()
        assert_none_fell(seen, run.reporter.status())
    found = run.metrics()
    assert (found["inner_steps_total"], found["inner_step"]) == (5001, 4701)
    assert found['tokens_rejected_total{reason="late"}'] == 80
    assert found['ledger_tokens_rejected{reason="late"}'] == 20
    assert found['refusals_total{reason="rare"}'] == 4


def test_what_an_earlier_process_counted_is_not_counted_again() -> None:
    run = Reported()
    run.node.state.ledger.step(0, 100)
    run.reporter.attach(run.network)
    run.reporter.learner.take(messages.Ready(5, "cpu", 4700), 0.0)
    run.node.state.ledger.step(0, 8)
    found = run.metrics()
    assert (found["tokens_processed_total"], found["ledger_tokens_processed"]) == (8, 108)
    assert found["inner_steps_total"] == 0


def test_the_oldest_vanished_series_make_room() -> None:
    counters = Counters({})
    for reason in range(2 * SERIES_MAX):
        counted = counters.take({"lost_total": {"always": 1, reason: 1}})["lost_total"]
    assert len(counted) == SERIES_MAX and counted["always"] == counted[reason] == 1
