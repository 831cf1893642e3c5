"""What the core is told of the machine: answers served here, and whether a sync touched them."""

import asyncio
import errno
import json
import os
from collections import namedtuple
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from tiny_run import open_node

from benchmarks.harness.virtual_clock import run_virtual
from benchmarks.harness.virtual_network import VirtualNetwork
from p2pdiloco.errors import UserError
from p2pdiloco.pacing.calibration import LatencySample
from p2pdiloco.pacing.pacer import Served
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_daemon.training.learner.messages import Saving
from p2pdiloco_daemon.training.learner.supervision.learner import Died
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from p2pdiloco_daemon.training.rl.worker import messages, worker
from p2pdiloco_daemon.training.rl.worker.report import RolloutReport
from p2pdiloco_daemon.training.shell.pressure import (
    SILENT_S,
    MergeSpans,
    Processors,
    ServedLog,
    measure_machine,
)


def report(*answers: tuple[float, float, float], **changes: Any) -> bytes:
    return json.dumps({"target_s": 0.2, "load": 3, "answers": answers} | changes).encode()


def test_answers_are_told_once_with_their_rate() -> None:
    async def scenario() -> None:
        log, now = ServedLog(), asyncio.get_running_loop().time
        assert log.since_last(now(), 1.0, MergeSpans()) is None
        log.take(report((0.5, 0.1, 1), (0.2, 0.3, 2)))
        answers = (LatencySample(0.1, 1, False), LatencySample(0.3, 2, False))
        assert log.since_last(now(), 2.0, MergeSpans()) == Served(0.2, 3, 1.0, answers)
        log.take(report())
        assert log.since_last(now(), 1.0, MergeSpans()) == Served(0.2, 3, 0.0)

    run_virtual(scenario())


def test_a_second_without_a_report_is_no_quiet_one() -> None:
    async def scenario() -> None:
        log, now = ServedLog(), asyncio.get_running_loop().time
        for _ in range(2):
            log.take(report((0.5, 0.1, 1), (0.2, 0.3, 2)))
            told = log.since_last(now(), 1.0, MergeSpans())
            assert told and told.rate == 2.0 and log.busy == pytest.approx(0.4)
            told = log.since_last(now(), 1.0, MergeSpans())
            assert told == Served(0.2, 3, 2.0) and log.busy == pytest.approx(0.4)
            log.take(report((0.5, 0.1, 1), (0.2, 0.3, 2)))
            told = log.since_last(now(), 1.0, MergeSpans())
            assert told and told.rate == 1.0 and log.busy == pytest.approx(0.2)
        await asyncio.sleep(SILENT_S + 1)
        assert log.since_last(now(), 1.0, MergeSpans()) is None and log.busy == 0

    run_virtual(scenario())


def test_who_has_gone_silent_serves_no_more() -> None:
    async def scenario() -> None:
        log, now = ServedLog(), asyncio.get_running_loop().time
        log.take(report())
        await asyncio.sleep(SILENT_S + 1)
        assert log.since_last(now(), 1.0, MergeSpans()) is None

    run_virtual(scenario())


@pytest.mark.parametrize(
    ("body", "told"),
    [
        (b"garbage", "report: Invalid JSON"),
        (report(target_s=-1), "target_s: Input should be greater"),
        (report((0.1, -2.0, 0)), r"answers\.0"),
        (report(*[(0.0, 0.1, 0)] * 1001), "answers: Tuple should have at most 1000 items"),
    ],
)
def test_a_wrong_report_is_refused_with_a_reason(body: bytes, told: str) -> None:
    with pytest.raises(UserError, match=told):
        ServedLog().take(body)


def test_an_answer_was_disturbed_if_anything_moved_or_was_computed_meanwhile() -> None:
    spans = MergeSpans()
    for now, moved, computed, computing in [
        (1.0, 0, 0, False),
        (2.0, 500, 0, False),
        (3.0, 500, 0, False),
        (4.0, 500, 0, True),
        (5.0, 500, 1, False),
        (6.0, 500, 1, False),
    ]:
        spans.sample(now, moved, computed, computing=computing)
    disturbed = [spans.overlap(at - 0.5, at) for at in (1.0, 2.0, 3.0, 4.0, 5.0, 6.0)]
    assert disturbed == [False, True, False, True, True, False]


def test_the_share_of_other_programs_is_a_share() -> None:
    processors = Processors()
    assert 0 <= processors.share_of_others() <= 1


def test_what_a_child_used_is_not_that_of_others_once_it_has_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The learner has used 50 s of a core when it dies, in a second without other work."""
    scputimes = namedtuple("scputimes", ["user", "system", "idle"])
    pcputimes = namedtuple("pcputimes", ["user", "system", "children_user", "children_system"])
    learner = SimpleNamespace(cpu_times=lambda: pcputimes(48.0, 2.0, 0.0, 0.0))
    living, ended_s = [learner], 0.0

    class Daemon:
        def children(self, *, recursive: bool) -> list[SimpleNamespace]:
            return living

        def cpu_times(self) -> tuple[float, ...]:
            return pcputimes(1.0, 0.0, ended_s, 0.0)

    now_s = 100.0
    monkeypatch.setattr(psutil, "Process", Daemon)
    monkeypatch.setattr(psutil, "cpu_times", lambda: scputimes(51.0, 0.0, now_s - 51.0))
    processors = Processors()
    living.clear()
    now_s, ended_s = 101.0, 50.0
    assert processors.share_of_others() == 0


def test_a_machine_that_does_not_tell_is_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    processors = Processors()
    with monkeypatch.context() as patched:
        patched.setattr(psutil, "cpu_times", refuse)
        assert processors.share_of_others() == 0
    assert 0 <= processors.share_of_others() <= 1


def test_the_core_is_told_every_second(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with open_node(VirtualNetwork(), tmp_path) as living:
            log = ServedLog()
            telling = living.tasks.create_task(
                measure_machine(log, living.storage, living.shell, Traffic(), LearnerReport())
            )
            log.take(report((0.0, 0.4, 3)))
            await asyncio.sleep(1.5)
            pacer = living.node.state.pacer
            assert pacer.served and pacer.served.answers == (LatencySample(0.4, 3, False),)
            assert pacer.pressure.serving == pytest.approx(0.4)
            assert pacer.pressure.link == pacer.pressure.checkpoint == 0.0
            telling.cancel()

    run_virtual(scenario())


def test_a_checkpoint_that_the_learner_writes_is_pressure(tmp_path: Path) -> None:
    async def scenario() -> None:
        learner = LearnerReport()
        async with open_node(VirtualNetwork(), tmp_path) as living:
            telling = living.tasks.create_task(
                measure_machine(ServedLog(), living.storage, living.shell, Traffic(), learner)
            )
            for event, pressure in (
                (Saving(True), 1.0),
                (Saving(False), 0.0),
                (Saving(True), 1.0),
                (Died("killed", 1.0), 0.0),
            ):
                learner.take(event, 0.0)
                await asyncio.sleep(2.5)
                assert living.node.state.pacer.pressure.checkpoint == pressure
            telling.cancel()

    run_virtual(scenario())


def rollout_load(running: int, waiting: int = 0) -> messages.EngineLoad:
    return messages.EngineLoad(
        running, waiting, 0.0, version=1, tokens=0, drafted=0, held=0, busy_s=0.0
    )


def test_what_the_own_rollout_worker_answers_is_serving(tmp_path: Path) -> None:
    async def scenario() -> None:
        log, learner, rollouts = ServedLog(), LearnerReport(), RolloutReport()
        async with open_node(VirtualNetwork(), tmp_path) as living:
            telling = living.tasks.create_task(
                measure_machine(log, living.storage, living.shell, Traffic(), learner, rollouts)
            )
            pacer = living.node.state.pacer
            for event, serving in (
                (rollout_load(1), 1.0),
                (rollout_load(0), 0.0),
                (rollout_load(0, waiting=2), 1.0),
                (worker.Died("killed", 1.0), 0.0),
            ):
                rollouts.take(event, 0.0)
                await asyncio.sleep(2.5)
                assert pacer.pressure.serving == serving and pacer.served is None
            telling.cancel()

    run_virtual(scenario())


def test_a_short_answer_of_the_worker_adds_to_what_others_serve(tmp_path: Path) -> None:
    """In work for a quarter of the second in which another program answers for 0.4 s."""

    async def scenario() -> None:
        log, learner, rollouts = ServedLog(), LearnerReport(), RolloutReport()
        async with open_node(VirtualNetwork(), tmp_path) as living:
            telling = living.tasks.create_task(
                measure_machine(log, living.storage, living.shell, Traffic(), learner, rollouts)
            )
            log.take(report((0.0, 0.4, 3)))
            rollouts.take(rollout_load(1), 0.0)
            await asyncio.sleep(0.3)
            rollouts.take(rollout_load(0), 0.3)
            await asyncio.sleep(1.2)
            assert living.node.state.pacer.pressure.serving == pytest.approx(0.65)
            telling.cancel()

    run_virtual(scenario())


def complete(rollouts: RolloutReport, start: float, end: float) -> None:
    """Four tokens for a prompt of 16, which count as five."""
    rollouts.take(worker.Asked(1), start)
    rollouts.take(messages.Progressed(1, "text", bytes(16), bytes(16), bytes(32)), end)
    rollouts.take(messages.Finished(1, "length", prompt_tokens=16), end)


@pytest.mark.parametrize(("chosen_s", "target_s"), [(None, 0.04), (0.5, 0.5)])
def test_the_node_learns_from_its_own_completions_unless_a_server_reports(
    tmp_path: Path, chosen_s: float | None, target_s: float
) -> None:
    async def scenario() -> None:
        log, rollouts, now = ServedLog(), RolloutReport(), asyncio.get_running_loop().time
        async with open_node(VirtualNetwork(), tmp_path) as living:
            parts = living.storage, living.shell, Traffic(), LearnerReport()
            telling = living.tasks.create_task(measure_machine(log, *parts, rollouts, chosen_s))
            pacer = living.node.state.pacer
            await asyncio.sleep(0.9)
            complete(rollouts, now() - 0.8, now() - 0.7)
            rollouts.take(messages.Installed(2, seconds=0.3), now() - 0.1)
            complete(rollouts, now() - 0.5, now())
            await asyncio.sleep(0.6)
            assert pacer.served and pacer.served.target_s == pytest.approx(target_s)
            assert [a.latency_s for a in pacer.served.answers] == pytest.approx([0.02, 0.1])
            assert [a.syncing for a in pacer.served.answers] == [False, True]
            log.take(report((0.0, 0.4, 3)))
            await asyncio.sleep(1.0)
            assert pacer.served.target_s == 0.2 and not pacer.served.per_token
            telling.cancel()

    run_virtual(scenario())
