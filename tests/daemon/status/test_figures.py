"""A figure is declared once, and shows in JSON, metrics, command and page."""

import asyncio
from dataclasses import dataclass, replace
from typing import Annotated

import aiohttp
import pytest

from p2pdiloco.planning.gain import rounded_down
from p2pdiloco_daemon.cli import status as command
from p2pdiloco_daemon.status import metrics, view, whole_run
from p2pdiloco_daemon.status.app import build_app, serving_page
from p2pdiloco_daemon.status.figures import UNITS, Figure, Metric, declared, render
from tests.daemon.status.test_app import next_event
from tests.daemon.status.test_view import OVERVIEW, samples, status

MARKUP = "<b>{step}</b>"


@dataclass(kw_only=True)
class Learner(view.Learner):
    skipped: Annotated[
        int,
        Metric("skipped_steps_total", "Steps skipped for a non-finite loss."),
        Figure("Skipped steps", "count", note="of {step:count}"),
    ] = 0


@dataclass(frozen=True, kw_only=True)
class Status(view.Status):
    learner: Learner


EXTENDED = view.snapshot(
    Status, status(MARKUP), learner=Learner(skipped=1234, step=5000, last_error=MARKUP)
)


def rows(shown: view.Status) -> dict[str, view.JsonObject]:
    cards = render(type(shown), shown.to_json())
    return {row["label"]: row for card in cards.values() for row in card}


async def first_event(shown: view.Status = EXTENDED) -> view.JsonObject:
    async with (
        serving_page(build_app(lambda: shown, "token"), 0) as url,
        aiohttp.ClientSession(url) as session,
        session.get("/api/events?token=token") as response,
    ):
        return (await next_event(response))[1]


def test_a_new_figure_shows_everywhere(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "Status", Status)
    document, text = EXTENDED.to_json(), metrics.metrics_text(EXTENDED)
    assert document["learner"]["skipped"] == samples(text)["skipped_steps_total"] == 1234
    assert "# TYPE p2pdiloco_skipped_steps_total counter" in text
    assert "skipped steps       1,234         of 5,000" in command.summary(document)
    row = {"label": "Skipped steps", "text": "1,234", "note": "of 5,000", "tone": ""}
    assert row in asyncio.run(first_event())["figures"]["machine"]


def test_a_vision_run_counts_images() -> None:
    run = view.Run(id="beef", name="photos", task="vision", unit="image")
    shown = replace(status(), run=run, learning=None, rollouts=None)
    assert rows(shown)["Held-out accuracy here"]["text"] == "75.0 %"
    assert rows(shown)["Held-out loss here"]["note"] == "nats per image, at step 0"
    assert "token" not in str([rows(shown), rows(replace(shown, overview=OVERVIEW))]).lower()


def test_figures_that_may_never_get_a_value_are_left_out() -> None:
    own = replace(status(), learner=view.Learner(), learning=None)
    attached = replace(own, learner=view.Learner(is_script=True))
    bootstrap_peer = replace(
        own, run=replace(own.run, is_script=True), overview=whole_run.Overview()
    )
    assert "Held-out accuracy here" not in rows(own)
    assert rows(own).keys() - rows(attached).keys() == {"Held-out loss here", "Training loss"}
    assert not rows(bootstrap_peer).keys() & {"Held-out loss", "Best model"}


def test_every_note_names_fields_that_exist() -> None:
    shown = rows(replace(status(), overview=OVERVIEW)) | rows(status())
    shown |= rows(replace(status(), overview=OVERVIEW, learning=None))
    shown |= rows(replace(status(), overview=replace(OVERVIEW, processed_tokens_per_s=9.0)))
    shown |= rows(replace(status(), learning=None))
    small_curve = replace(OVERVIEW.evaluation, loss_change=-0.4)
    shown = rows(replace(status(), overview=replace(OVERVIEW, evaluation=small_curve))) | shown
    result = whole_run.ResultSummary(
        measure="loss", before=3, after=2, accuracy_before=0.1, accuracy=0.9
    )
    shown |= rows(replace(status(), result=result))
    for _, figure in declared(view.Status, Figure):
        assert not figure.note or shown[figure.label]["note"] != figure.fallback


def test_no_two_figures_of_a_page_have_one_label() -> None:
    member = replace(status(), learning=None)
    owners = replace(OVERVIEW, has_learner=True, processed_tokens_per_s=9.0)
    small_curve = replace(owners, evaluation=replace(owners.evaluation, loss_change=-0.4))
    for overview in (None, owners, small_curve):
        cards = render(view.Status, replace(member, overview=overview).to_json())
        labels = [row["label"] for card in ("headline", "machine") for row in cards[card]]
        assert len(labels) == len(set(labels))


def test_the_reward_replaces_the_held_out_loss() -> None:
    assert rows(status()).keys() & {"Reward", "Held-out loss here"} == {"Reward"}


def test_unknown_values_have_no_text_and_no_sample() -> None:
    early = replace(status(), learner=view.Learner(), first_merge_s=None, rollouts=None)
    early = replace(early, run_merges=None)
    assert rows(early)["Parameters"]["text"] is None
    assert rows(early)["Merges"]["text"] is None
    assert "first_merge" not in metrics.metrics_text(early)
    assert "rollouts_served" not in metrics.metrics_text(early)


@pytest.mark.parametrize(("lag_ms", "tone"), [(50, ""), (51, "warn"), (251, "bad")])
def test_a_value_above_its_limit_is_marked(lag_ms: float, tone: str) -> None:
    shown = rows(replace(status(), loop_lag=view.LoopLag(p99_ms=lag_ms)))
    assert shown["Event-loop lag"]["tone"] == tone


def test_durations_take_the_unit_that_fits() -> None:
    texts = [UNITS["duration"](s) for s in (0.05, 0.24, 31, 61, 3720, 90_000)]
    assert texts == ["50 ms", "0.24 s", "31 s", "1 min", "1 h 2 min", "1 d 1 h"]


def test_a_loss_on_training_examples_is_not_called_held_out() -> None:
    run = view.Run(id="beef", name="facts", scored_on="training-set")
    own = replace(status(), run=run, learning=None, rollouts=None)
    for shown in (rows(own), rows(replace(own, overview=OVERVIEW))):
        assert "Training-set loss" in str(shown) and "held-out" not in str(shown).lower()


def test_a_rate_below_one_is_not_shown_as_zero() -> None:
    shown = [UNITS["count"](value) for value in (0, 0.21, 1.2, 1234.5678)]
    assert shown == ["0", "0.21", "1", "1,235"]


def test_every_speed_up_is_rounded_as_in_the_warning_beside_it() -> None:
    units = [each.unit for path, each in declared(view.Status, Figure) if path[-1] == "speed_up"]
    assert {UNITS[unit](0.58).split()[0] for unit in units} == {rounded_down(0.58)}
