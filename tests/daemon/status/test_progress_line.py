"""The line that a member and the bootstrap peer keep in their terminal or log."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from unittest.mock import Mock

import pytest
from rich.console import Console

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_daemon.cli.status import brief
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.diagnosis import diagnose
from p2pdiloco_daemon.status.figures import render
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.progress_line import (
    PROBLEM_POLLS,
    REPEAT_POLLS,
    ProblemLog,
    bar_of,
    drawing_of,
    line_of,
    log_problems,
    show_progress,
)
from p2pdiloco_daemon.system.private_text import private, redacted, unmarked
from p2pdiloco_daemon.system.progress import CountMeter
from p2pdiloco_daemon.system.terminal import REPORTED_CAUSE
from p2pdiloco_daemon.training.reporting.provision_report import progress_of
from tests.daemon.status.test_diagnosis import facts_of
from tests.daemon.status.test_view import status
from tests.daemon.training.reporting.test_run_status import bootstrap_peer

QUARTER = whole_run.Completion(
    tokens_merged=1000, end_tokens=4000, percent=25.0, tokens_per_s=500, left_s=300, words=""
)


def named(name: str, **changes: object) -> view.Member:
    speeds = {"tokens_per_s": 50, "processed_tokens_per_s": 250}
    return view.Member(peer=f"peer-of-{name}", name=name, **(speeds | changes))


def member(step: int = 7, **changes: object) -> view.Status:
    training = replace(
        status(),
        completion=QUARTER,
        learning=None,
        learner=view.Learner(step=step, loss=2.5, tokens_per_s=50),
        members=[named("me", is_self=True), named("bob")],
    )
    return replace(training, **changes)


def waiting(sentence: str = "Waiting for bob.") -> view.Status:
    return member(sentence=sentence, findings=[Finding.of(Cause.LEARNER_STARTING, sentence)])


def test_a_member_shows_progress_time_left_and_loss() -> None:
    assert line_of(member()) == (
        "Training: 25 %, 5 min left, 500 tokens/s, training loss 2.500 at step 7, "
        "2 members: you, bob"
    )


def test_a_terminal_of_80_columns_gets_a_bar_and_one_line_below_it() -> None:
    console = Console(width=80, record=True, force_terminal=True, color_system="standard")
    console.print(bar_of(member()))
    assert [line.rstrip() for line in console.export_text().splitlines()] == [
        "Training ━━━━━╺━━━━━━━━━━━━━━ 25 %, 5 min left, 500 tokens/s",
        "training loss 2.500 at step 7, 2 members: you, bob",
    ]


def test_names_are_text_and_a_crowd_is_counted() -> None:
    crowd = [named("[red]\x1b[2J"), named("gone", alive=False), *map(named, "abcdefg")]
    assert line_of(member(members=crowd)).endswith("8 members: [red] [2J, a, b, c, d, e and 2 more")


def test_the_speed_counts_the_same_tokens_as_the_bar() -> None:
    members = [named("bob", tokens_per_s=500, processed_tokens_per_s=2500)]
    assert ", 500 tokens/s, " in line_of(member(members=members))


def test_the_bootstrap_peer_shows_the_held_out_loss_and_the_speed() -> None:
    line = line_of(bootstrap_peer().reporter.status())
    assert line.startswith("Hosting: 25 %, ")
    assert " left, 200 tokens/s, held-out loss 2.500, 2 members: " in line


def test_the_line_shows_the_final_result_and_counts_its_examples() -> None:
    status = bootstrap_peer().reporter.status()
    result = replace(status.overview.evaluation, loss=2.75, num_examples=16, curve_num_examples=2)
    status = replace(status, overview=replace(status.overview, evaluation=result))
    assert "held-out loss 2.750 on 16 examples, " in line_of(status)


def test_a_small_curve_shows_its_change_in_place_of_its_level() -> None:
    status = bootstrap_peer().reporter.status()
    small = replace(status.overview.evaluation, loss_change=-0.4, num_examples=2)
    status = replace(status, overview=replace(status.overview, evaluation=small))
    assert "held-out loss 0.400 lower than before training on 2 examples, " in line_of(status)
    texts = [each["text"] for each in render(type(status), status.to_json())["headline"]]
    assert "0.400 lower" in texts and "2.500" not in texts


def test_an_owner_who_trains_sees_her_loss_beside_the_evaluation() -> None:
    line = line_of(bootstrap_peer(losses=((0, 5.0), (1000, 1.5))).reporter.status())
    assert line.startswith("Training: 25 %, ")
    assert " tokens/s, training loss 1.500, held-out loss 2.500, 3 members: you, " in line


def test_the_line_makes_no_estimate_of_its_own() -> None:
    unknown = replace(QUARTER, left_s=None, tokens_per_s=None)
    line = line_of(member(completion=unknown, merges_total=0))
    assert line.startswith("Training: 25 %, time left unknown, training loss")


def test_a_run_without_an_end_counts_and_an_rl_run_has_a_reward() -> None:
    endless = replace(QUARTER, end_tokens=None, percent=None, left_s=None)
    line = line_of(member(completion=endless, learning=view.Learning(reward=0.5)))
    assert line == "Training: 1,000 tokens merged, 500 tokens/s, reward 0.500, 2 members: you, bob"


def test_a_problem_is_named_beside_the_figures() -> None:
    findings = [Finding.of(cause, "") for cause in (Cause.DISK_FULL, Cause.TRAINING)]
    assert line_of(member(findings=findings)).startswith("Disk full, Training: 25 %")


def test_without_training_it_is_the_sentence_and_at_the_end_nothing() -> None:
    assert line_of(waiting("Waiting for\x1b[2J.")) == "Waiting for [2J."
    assert line_of(member(learner=view.Learner())) == status().sentence
    assert line_of(member(state=view.NodeState.FINISHED)) == ""


def working(elapsed_s: float, **changes: object) -> view.Status:
    clock = iter([0.0, 0.0])
    meter = CountMeter("Evaluating", "example", lambda: next(clock, elapsed_s))
    meter.update(3, 32)
    over = {"state": view.NodeState.FINISHED, "remaining": view.Remaining.EVALUATION}
    return member(progress=[progress_of(meter)], **(over | changes))


def test_the_final_evaluation_has_a_line_and_the_export_draws_its_own() -> None:
    assert line_of(working(70)) == "Evaluating: 3 of 32 examples, 1 min 10 s so far."
    assert line_of(working(70, remaining=view.Remaining.EXPORT)) == ""


def test_status_offers_no_export_while_the_bootstrap_peer_has_work_left() -> None:
    done = replace(QUARTER, export_command="p2pdiloco export model")
    node = member(completion=done, sentence="The run is finished.").to_json()
    text = "\n".join(brief(node, working(70, completion=done).to_json()))
    assert "3 of 32 examples" in text and "export" not in text and "finished" not in text


def test_the_owner_sees_how_far_the_awaited_friends_are() -> None:
    owner = bootstrap_peer("anna").reporter.status()
    [account] = owner.overview.accounts
    account = replace(account, is_joining=True, stage="fetching", download="4 GB of 16 GB")
    owner = replace(
        owner,
        sentence="Waiting to start.",
        findings=[Finding.of(Cause.AWAITING_START, "")],
        overview=replace(owner.overview, accounts=[account]),
    )
    assert line_of(owner) == "Waiting to start. anna: 4 GB of 16 GB."


def test_a_terminals_line_that_stands_still_gets_a_clock() -> None:
    assert drawing_of(member(), still_s=1) == bar_of(member())
    assert drawing_of(member(), still_s=75).details.endswith(" (no change for 1 min 15 s)")


def logged(
    caplog: pytest.LogCaptureFixture,
    at: Callable[[int], view.Status],
    tell: Callable = show_progress,
) -> list[str]:
    """The log of 100 s, in which the status is a function of the second."""

    async def main() -> None:
        now = asyncio.get_running_loop().time
        started = now()
        with suppress(TimeoutError):
            async with asyncio.timeout(100):
                await tell(lambda: at(round(now() - started)))

    with caplog.at_level(logging.INFO):
        run_virtual(main())
    return caplog.messages


def test_a_log_gets_news_soon_and_figures_twice_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    lines = logged(caplog, lambda s: waiting() if s < 20 else member(step=s))
    assert lines == ["Waiting for bob.", *(line_of(member(step=s)) for s in (20, 50, 80))]


def test_a_count_does_not_flood_a_log(caplog: pytest.LogCaptureFixture) -> None:
    assert logged(caplog, working) == [line_of(working(s)) for s in (5, 35, 65, 95)]


def test_a_log_gets_no_line_twice(caplog: pytest.LogCaptureFixture) -> None:
    assert logged(caplog, lambda _: waiting()) == ["Waiting for bob."]


@pytest.mark.parametrize("tell", [show_progress, log_problems])
@pytest.mark.parametrize("cause", [*(c for c in Cause if c.is_problem), Cause.SCRIPT_RESTS])
def test_each_problem_of_the_page_is_one_warning(
    caplog: pytest.LogCaptureFixture, cause: Cause, tell: Callable
) -> None:
    troubled = member(findings=[Finding.of(cause, "What.", "Why\x1b.", "Do this.")])
    logged(caplog, lambda s: troubled if s % 20 < 10 else member(), tell)
    warnings = [each.message for each in caplog.records if each.levelno == logging.WARNING]
    assert warnings == ["What. Why . Do this."]


def test_little_gain_is_told_once_and_stays_off_the_bar(caplog: pytest.LogCaptureFixture) -> None:
    fine = member()
    poor = member(findings=[*fine.findings, Finding.of(Cause.LITTLE_GAIN, "Little.")])
    problems = ProblemLog()
    for each in 2 * ([poor] * PROBLEM_POLLS + [fine] * 2 * REPEAT_POLLS):
        problems.update(each)
    assert caplog.messages == ["Little."]
    assert line_of(poor) == line_of(fine)


def test_a_problem_does_not_repeat_an_earlier_warning(caplog: pytest.LogCaptureFixture) -> None:
    findings = [
        Finding.of(Cause.KEY_IN_USE, "The key is in use."),
        Finding.of(Cause.DISK_FULL, "The disk is full.", "Cannot use it.", "Make room."),
    ]
    source = logging.getLogger(__name__)
    problems = ProblemLog()
    with problems.listening():
        source.warning("a twin", extra={REPORTED_CAUSE: "KEY_IN_USE"})
        source.warning("cannot use it")
        for _ in range(PROBLEM_POLLS):
            problems.update(Mock(findings=findings))
    assert caplog.messages == ["a twin", "cannot use it", "The disk is full. Make room."]


def test_the_error_of_a_reward_reaches_the_terminal_and_no_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    facts = replace(facts_of("swarm"), reward_failure="line 3: no such key. ROW\x1b")
    told = diagnose(facts)
    problems = ProblemLog()
    with problems.listening():
        logging.getLogger(__name__).warning("the last error: %s", private("line 3: no such key"))
        for _ in range(PROBLEM_POLLS):
            problems.update(Mock(findings=told.findings))
    for message in (caplog.messages[-1], line_of(waiting(told.sentence))):
        assert "ROW" in unmarked(message) and "\x1b" not in message
        assert "ROW" not in redacted(message)
    assert drawing_of(waiting(told.sentence)).isprintable()


def test_the_owners_terminal_says_that_this_machine_is_paused() -> None:
    paused = replace(waiting(), own_control=status().control)
    assert f"This machine: {status().control.pause.sentence}" in line_of(paused)
