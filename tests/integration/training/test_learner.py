"""The real learner process: tiny model, real text, signals, and what is left behind.

One process serves most tests, since its imports take seconds. Each test pauses it when it is done.
"""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest
from learner_stage import START_S, Stage, open_stage

from benchmarks.harness.daemons import is_running, wait_until
from benchmarks.harness.launchers import Forked
from benchmarks.harness.unsigned_run import made_up_spec
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.paging import pieces
from p2pdiloco.protocol.blocks import unpacked
from p2pdiloco.spec import DataSpec, InnerSpec, ModelSpec, RunSpec, SyncSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.storage.layout import INNER_CHECKPOINT_FILE
from p2pdiloco_daemon.system.kernel import NICENESS
from p2pdiloco_daemon.system.libraries import KERNELS_NAME
from p2pdiloco_daemon.system.processes.shared_memory import open_memory_file
from p2pdiloco_daemon.training.learner.messages import (
    Alive,
    CheckpointFailed,
    Evaluated,
    Fitted,
    Installed,
    Ready,
    SnapshotRefused,
    StepsDone,
)
from p2pdiloco_daemon.training.learner.supervision.delivery import Weights
from p2pdiloco_daemon.training.learner.supervision.learner import (
    Died,
    Learner,
    LearnerEvent,
    Snapshot,
)

pytestmark = [pytest.mark.loopback, pytest.mark.timeout(1200)]

DRAFT = RunSpec(name="test", sync=SyncSpec(num_fragments=3), data=DataSpec(sequence_length=32))


SPEC = made_up_spec(DRAFT)
FRAGMENTS = fragments_of(SPEC)
TOKENS_PER_STEP = SPEC.inner.batch_size * SPEC.data.sequence_length


@pytest.fixture(scope="module")
def runner() -> Iterator[asyncio.Runner]:
    """One event loop for the tests that share a process."""
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture(scope="module")
def shared_stage(
    runner: asyncio.Runner,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Stage]:
    opened: asyncio.Queue[Stage] = asyncio.Queue()
    done = asyncio.Event()

    async def hold() -> None:
        async with open_stage(tmp_path_factory.mktemp("node"), SPEC) as stage:
            opened.put_nowait(stage)
            await done.wait()

    async def open_it() -> tuple[Stage, asyncio.Task[None]]:
        holding = asyncio.create_task(hold())
        return await opened.get(), holding

    async def close_it(holding: asyncio.Task[None]) -> None:
        done.set()
        await holding

    stage, holding = runner.run(open_it())
    yield stage
    runner.run(close_it(holding))


Play = Callable[[Callable[[Stage], Coroutine[None, None, None]]], None]


@pytest.fixture
def play(runner: asyncio.Runner, shared_stage: Stage) -> Play:
    """Plays a scene with the shared process, which trains during the scene only."""

    async def framed(scene: Callable[[Stage], Coroutine[None, None, None]]) -> None:
        shared_stage.learner.resume()
        shared_stage.install_all(version=0)
        await shared_stage.installed_all(version=0)
        await scene(shared_stage)
        shared_stage.learner.pause()

    return lambda scene: runner.run(framed(scene))


def test_what_was_installed_comes_back_after_one_small_step(play: Play) -> None:
    async def scene(stage: Stage) -> None:
        since = len(stage.events)
        request_id = stage.learner.snapshot(1, base_version=0)
        snapshot = await stage.next(Snapshot, since)
        assert (snapshot.request_id, snapshot.fragment) == (request_id, 1)
        assert snapshot.tokens == snapshot.steps * TOKENS_PER_STEP
        moved = np.abs(snapshot.values - stage.values[1]).max()
        assert 0 < moved < 4 * SPEC.inner.learning_rate * snapshot.steps

    play(scene)


@pytest.mark.slow
def test_counters_at_each_receipt_equal_the_steps_reported_before_it(play: Play) -> None:
    async def scene(stage: Stage) -> None:
        since = len(stage.events)
        for version in range(1, 6):
            await stage.steps(version)
            stage.learner.install(version % 3, version, stage.values[version % 3])
        await stage.next(Installed, since, lambda event: event.version == 5)
        assert_receipts_match_steps(stage.events)

    play(scene)


def test_only_the_newest_of_several_installs_is_taken(play: Play) -> None:
    async def scene(stage: Stage) -> None:
        since = len(stage.events)
        for version in range(100, 150):
            stage.learner.install(0, version, stage.values[0] + np.float32(version))
        await stage.next(Installed, since, lambda event: event.version == 149)
        taken = [event.version for event in stage.events[since:] if isinstance(event, Installed)]
        assert len(taken) <= 2
        stage.learner.snapshot(0, base_version=149)
        snapshot = await stage.next(Snapshot, since)
        assert np.median(snapshot.values) == pytest.approx(149, abs=0.1)

    play(scene)


@pytest.mark.parametrize("num_merges", [1, 3])
def test_a_learner_goes_on_from_the_merge_plus_its_work_since_the_offer(
    play: Play, num_merges: int
) -> None:
    async def snapshot(stage: Stage, version: int) -> Snapshot:
        since = len(stage.events)
        stage.learner.snapshot(1, version)
        return await stage.next(Snapshot, since)

    async def scene(stage: Stage) -> None:
        offered = await snapshot(stage, 0)
        await stage.steps(2)
        stage.learner.pause()
        now, merged = await snapshot(stage, 0), stage.values[1] / 2
        offset = list(pieces(np.full_like(merged, 0.01)))
        stage.learner.rebase(1, 1, Weights(merged, offset), 0.5, offered)
        for version in range(2, num_merges + 1):  # a slow learner keeps all across these
            merged = merged / 2
            stage.learner.rebase(1, version, Weights(merged, offset), 1.0, None)
            await asyncio.sleep(0)
        after = await snapshot(stage, num_merges)
        expected = merged + 0.01 + 0.5 * (now.values - offered.values)
        np.testing.assert_allclose(after.values, expected, atol=1e-7)
        assert after.tokens == (now.tokens - offered.tokens) // 2 > 0

    play(scene)


def test_the_last_snapshot_is_at_hand_until_the_next_install(play: Play) -> None:
    async def scene(stage: Stage) -> None:
        assert stage.learner.last_snapshot(1, base_version=0) is None
        while (last := stage.learner.last_snapshot(1, base_version=0)) is None:
            await stage.steps(1)
        assert last.tokens == last.steps * TOKENS_PER_STEP
        stage.learner.install(1, 0, stage.values[1])
        assert stage.learner.last_snapshot(1, base_version=0) is None

    play(scene)


@pytest.mark.slow
def test_a_snapshot_never_mixes_two_installs(play: Play) -> None:
    """The version number may be the same as before: another lineage."""

    async def scene(stage: Stage) -> None:
        for height in np.linspace(0.1, 1, 10, dtype=np.float32):
            since = len(stage.events)
            stage.learner.snapshot(2, base_version=0)
            stage.learner.install(2, 0, stage.values[2] + height)
            answer = await stage.next((Snapshot, SnapshotRefused), since)
            if isinstance(answer, Snapshot):
                assert np.median(answer.values) == pytest.approx(height, abs=0.04)

    play(scene)


def test_a_snapshot_of_a_version_gone_by_is_refused(play: Play) -> None:
    async def scene(stage: Stage) -> None:
        since = len(stage.events)
        stage.learner.install(2, 7, stage.values[2])
        stage.learner.snapshot(2, base_version=6)
        refused = await stage.next(SnapshotRefused, since)
        assert refused.reason == "the learner has version 7, not 6"

    play(scene)


@pytest.mark.slow
def test_while_paused_it_serves_and_does_not_step(play: Play) -> None:
    async def scene(stage: Stage) -> None:
        await stage.steps(1)
        stage.learner.pause()
        stage.learner.evaluate()
        since = len(stage.events)
        evaluated = await stage.next(Evaluated, since)
        since = stage.events.index(evaluated, since)
        stage.learner.install(0, 1, stage.values[0])
        await stage.next(Installed, since)
        assert not [event for event in stage.events[since:] if isinstance(event, StepsDone)]
        assert 1 < evaluated.loss < 7
        stage.learner.resume()
        await stage.steps(1)

    play(scene)


@pytest.mark.slow
def test_training_from_real_text_lowers_the_held_out_loss(play: Play) -> None:
    async def scene(stage: Stage) -> None:
        since = len(stage.events)
        stage.learner.evaluate()
        before = await stage.next(Evaluated, since)
        await stage.steps(60)
        since = len(stage.events)
        stage.learner.evaluate()
        after = await stage.next(Evaluated, since)
        assert after.loss < before.loss - 0.3

    play(scene)


@pytest.mark.slow
def test_it_scores_another_model_and_keeps_its_own(play: Play) -> None:
    async def own_values(stage: Stage) -> Snapshot:
        since, _ = len(stage.events), stage.learner.snapshot(0, 0)
        return await stage.next(Snapshot, since)

    async def scene(stage: Stage) -> None:
        await stage.steps(2)
        while_training = await stage.learner.held_out_score(stage.values)
        stage.learner.pause()
        before = await own_values(stage)
        ruined = [np.full_like(values, np.nan) for values in stage.values]
        scores = await asyncio.gather(*map(stage.learner.held_out_score, (ruined, stage.values)))
        assert np.isnan(scores[0].loss) and 1 < scores[1].loss == while_training.loss < 7
        after = await own_values(stage)
        assert (after.values == before.values).all() and after.tokens == before.tokens
        part = await stage.learner.evaluate_anchors(
            stage.values, wants_answers=False, sample_share=0.25
        )
        costs = stage.learner.evaluations.account.costs(now=0.0)
        assert part.loss != scores[1].loss and costs.standard_sample_s == 4 * part.seconds
        assert costs.spent_s > part.seconds and stage.learner.evaluations.account.sample_tokens

    play(scene)


def test_it_trains_in_the_background(play: Play) -> None:
    async def scene(stage: Stage) -> None:
        await stage.steps(1)
        nicer = psutil.Process(stage.learner.pid).nice() - psutil.Process().nice()
        assert nicer == min(NICENESS, 19 - psutil.Process().nice())

    play(scene)


@pytest.mark.slow
def test_kill_9_costs_the_open_counters_and_nothing_else(play: Play) -> None:
    async def scene(stage: Stage) -> None:
        await stage.steps(2)
        stage.learner.pause()  # which holds for the next process, too
        since = len(stage.events)
        assert stage.learner.pid is not None
        os.kill(stage.learner.pid, signal.SIGKILL)
        died = await stage.next(Died, since)
        assert "SIGKILL" in died.reason
        assert died.restart_in_s == 1.0
        stage.learner.snapshot(0, base_version=0)
        refused = await stage.next(SnapshotRefused, since)
        assert refused.reason == "the learner is not running"
        await stage.next(Ready, since)
        stage.install_all(version=3)
        last = await stage.installed_all(version=3)
        assert (last.steps, last.tokens) == (0, 0)
        stage.learner.resume()
        await stage.steps(1)

    play(scene)


async def train_and_stop(directory: Path, *, is_forked: bool = True) -> StepsDone:
    """Returns the last report of a learner that has trained and was stopped."""
    async with open_stage(directory, SPEC, is_forked=is_forked) as stage:
        stage.install_all(version=0)
        await stage.steps(2)
        pid = stage.learner.pid
        await stage.learner.stop()
        assert stage.learner.pid is None
        assert pid is not None and not process_exists(pid)
        assert not [event for event in stage.events if isinstance(event, Died)]
        return [event for event in stage.events if isinstance(event, StepsDone)][-1]


def test_a_stop_remembers_the_step(tmp_path: Path) -> None:
    async def second_life() -> Ready:
        async with open_stage(tmp_path, SPEC) as stage:
            stage.install_all(version=0)
            await stage.steps(1)
            assert not [event for event in stage.events if isinstance(event, Evaluated)]
            return await stage.next(Ready)

    last = asyncio.run(train_and_stop(tmp_path))
    assert asyncio.run(second_life()).step == last.step


@pytest.mark.exhaustive
def test_a_stop_leaves_only_the_checkpoint(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    monkeypatch.setenv("TMPDIR", str(elsewhere))
    asyncio.run(train_and_stop(tmp_path, is_forked=False))
    shards = RunFiles.in_directory(tmp_path).root  # The stage has written these.
    assert set(tmp_path.iterdir()) == {shards, tmp_path / INNER_CHECKPOINT_FILE}
    assert not list(elsewhere.iterdir())


def test_a_learner_reads_what_it_is_dealt_and_says_so(tmp_path: Path) -> None:
    assert SPEC.genesis
    draft = DRAFT.model_copy(update={"inner": InnerSpec(schedule="linear")})
    spec = draft.with_genesis(SPEC.genesis.model_copy(update={"epoch_tokens": 4_000_000}))

    async def scene() -> None:
        async with open_stage(tmp_path, spec) as stage:
            stage.learner.deal([(700, 900)])
            stage.install_all(version=0)
            report = await stage.next(StepsDone)  # it sums as many steps as were made by then
            [(start, stop)] = unpacked(report.blocks)
            assert start == 700 < stop <= 700 + report.steps

    asyncio.run(scene())


def test_a_damaged_checkpoint_is_reported_and_done_without(tmp_path: Path) -> None:
    (tmp_path / INNER_CHECKPOINT_FILE).write_bytes(b"\x00" * 100)

    async def life() -> list[LearnerEvent]:
        async with open_stage(tmp_path, SPEC) as stage:
            return stage.events

    failed, ready, *_ = (each for each in asyncio.run(life()) if not isinstance(each, Alive))
    assert isinstance(failed, CheckpointFailed) and INNER_CHECKPOINT_FILE in failed.reason
    assert isinstance(ready, Ready) and ready.step == 0


def test_a_learner_that_cannot_start_says_why_and_is_tried_again(tmp_path: Path) -> None:
    """Also: a stop while it waits for the next try is quick."""
    other_model = made_up_spec(DRAFT).model_copy(update={"model": ModelSpec(preset="small")})

    async def life() -> list[LearnerEvent]:
        async with open_stage(tmp_path, other_model) as stage:
            return stage.events

    [died] = (each for each in asyncio.run(life()) if not isinstance(each, Alive))
    assert isinstance(died, Died)
    assert "exit code 1" in died.reason
    assert "the model built here differs from the run's" in died.reason
    assert died.restart_in_s == 1.0


@pytest.mark.exhaustive
def test_no_orphan_is_left_when_the_daemon_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A daemon in a process of its own, killed while its learner trains."""
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    daemon = subprocess.Popen(
        [sys.executable, __file__, str(tmp_path)], stdout=subprocess.PIPE, text=True
    )
    with daemon:
        assert daemon.stdout is not None
        child_pid = int(daemon.stdout.readline())
        child = psutil.Process(child_pid)
        daemon.kill()
        wait_until("the learner is gone", lambda: not is_running(child))


@pytest.mark.parametrize("bytes_sent", [b"", b"\xff" * 64], ids=["closed", "garbage"])
@pytest.mark.skipif(sys.platform != "linux", reason="the learner is forked")
def test_a_control_socket_that_closes_or_talks_garbage_ends_it(
    bytes_sent: bytes, tmp_path: Path
) -> None:
    daemon, child = socket.socketpair()
    memory_fd, threads_fd = open_memory_file(8), open_memory_file(8)
    log = tmp_path / "stderr"
    with child, log.open("wb") as stderr:
        process = Forked().fork(
            Learner.module, [stderr.fileno(), child.fileno(), memory_fd, threads_fd]
        )
    os.close(memory_fd)
    os.close(threads_fd)
    with daemon:
        daemon.sendall(bytes_sent)
        daemon.shutdown(socket.SHUT_WR)
        assert process.wait(START_S) == (1 if bytes_sent else 0)
    assert len(log.read_text().splitlines()) == (1 if bytes_sent else 0)


def assert_receipts_match_steps(events: list[LearnerEvent]) -> None:
    """The ledger's promise, over the whole history: every token is in exactly one receipt."""
    steps, tokens = [0] * 3, [0] * 3
    for event in events:
        match event:
            case StepsDone():
                steps = [count + event.steps for count in steps]
                tokens = [count + event.tokens for count in tokens]
            case Installed(fragment=p):
                assert (event.steps, event.tokens) == (steps[p], tokens[p])
                steps[p], tokens[p] = event.kept_steps, event.kept_tokens
            case Died():
                steps, tokens = [0] * 3, [0] * 3
            case _:
                pass


def process_exists(pid: int) -> bool:
    return bool(psutil.pid_exists(pid))


async def _be_a_daemon(directory: Path) -> None:
    async with open_stage(directory, SPEC, is_forked=False) as stage:
        stage.install_all(version=0)
        await stage.steps(1)
        print(stage.learner.pid, flush=True)  # noqa: T201
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_be_a_daemon(Path(sys.argv[1])))


@pytest.mark.exhaustive
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("compiler", ["c++", "no-such-compiler"])
def test_a_learner_trains_compiled_or_says_why_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, compiler: str
) -> None:
    monkeypatch.setattr("learner_stage.START_S", 3000.0)  # two minutes of a core, at low priority
    monkeypatch.setenv("CXX", compiler)
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", os.sep)  # as the command sets it

    async def scene() -> list[LearnerEvent]:
        async with open_stage(tmp_path, SPEC, is_forked=False, compiles=True) as stage:
            stage.install_all(version=0)
            await stage.next((StepsDone, Died))
            await stage.steps(20)
            return stage.events

    events = asyncio.run(scene())
    said = [each.compilation for each in events if isinstance(each, Fitted)][-1]
    losses = [each.loss for each in events if isinstance(each, StepsDone)]
    assert losses[-1] < losses[0] and not any(isinstance(each, Died) for each in events)
    if shutil.which(compiler):
        assert said == "compiled" and any((tmp_path / KERNELS_NAME).rglob("*.so"))
    else:
        assert said.startswith("without --compile, which failed") and compiler in said
