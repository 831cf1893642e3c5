"""A node's average of recent models, from merges to what `export` and the bootstrap peer read."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from cases import exhaustive

from benchmarks.harness.drifting_trainer import (
    NEW_RUN,
    TARGET,
    DriftingTrainer,
    drifting_swarm,
    member,
)
from benchmarks.harness.virtual_swarm import VirtualSwarm
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.signed.orders import Amendment, Finish
from p2pdiloco.spec import EndSpec, InnerSpec
from p2pdiloco_daemon.storage import scratch
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.training.shell.running_average import RunningAverage
from p2pdiloco_daemon.workflows.export.saved_models import current_model


class Run:
    """One member without an end."""

    def __init__(
        self, directory: Path, sync: dict[str, object] = NEW_RUN, **tables: object
    ) -> None:
        inner = InnerSpec(schedule="linear")
        self.swarm: VirtualSwarm = drifting_swarm(directory, sync, inner=inner, **tables)
        self.directory = directory / "anna"
        self.is_evaluated = False

    def start(self, name: str = "anna") -> None:
        def keep_average(shell: NodeShell) -> None:
            self.average = RunningAverage(shell.node, shell.storage)
            self.average.is_evaluated = self.is_evaluated
            shell.start(self.average.run(), "averaging")

        self.swarm.start(replace(member(self.swarm, name), tamper=keep_average))

    def play(self, then: Callable[[], Awaitable[None]], seconds: float = 40) -> None:
        async def scenario() -> None:
            self.start()
            await self.swarm.train(seconds)
            await then()

        self.swarm.play(scenario)

    async def order(self, body: Amendment | Finish, seconds: float = 10) -> None:
        order = self.swarm.order_log().issue(body, 0, self.swarm.owner.sign)
        self.swarm.shells["anna"].take_orders([order])
        await self.swarm.train(seconds)

    def exported(self, newest: bool = False) -> Vector:
        return np.concatenate(current_model(self.swarm.spec, self.directory, newest=newest)[1])

    async def evaluated(self) -> Vector:
        """Returns the weights that the bootstrap peer would evaluate now."""
        replica = self.swarm.shells["anna"].storage.replica
        states = [state for p in replica.fragments if (state := replica.state(p.index))]
        averaged = await self.average.up_to(states)
        if not averaged:
            return np.concatenate([state.anchor for state in states])
        return np.concatenate([each.values for each in averaged])

    @property
    def num_samples(self) -> int:
        averages = current_model(self.swarm.spec, self.directory)[0].averages
        return min((average.num_samples for average in averages), default=0)


@pytest.mark.parametrize(
    "large_bytes", [scratch.LARGE_BYTES, exhaustive(1)], ids=["memory", "scratch"]
)
def test_the_final_export_is_the_scored_average_and_less_noisy_than_the_newest_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large_bytes: int
) -> None:
    monkeypatch.setattr(scratch, "LARGE_BYTES", large_bytes)
    monkeypatch.setattr(DriftingTrainer, "pull", 0.3)
    run = Run(tmp_path, {"num_fragments": 2})

    async def finish() -> None:
        await run.order(Finish())
        assert np.array_equal(await run.evaluated(), run.exported())
        assert np.array_equal(np.concatenate(run.swarm.anchors("anna")), run.exported(newest=True))

    run.play(finish, 100)
    errors = [np.linalg.norm(run.exported(newest) - TARGET.ravel()) for newest in (False, True)]
    assert errors[0] < 0.8 * errors[1]


def test_the_average_outlives_a_restart(tmp_path: Path) -> None:
    run = Run(tmp_path)

    async def restart() -> None:
        await run.swarm.kill("anna")
        before = run.num_samples
        run.start()
        await run.swarm.train(10)
        assert run.num_samples > before > 5

    run.play(restart)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "is_kept"), [(10**6, False), (100, True)])
def test_an_amended_end_drops_the_average_unless_it_leaves_no_time_for_a_decay(
    tmp_path: Path, end: int, is_kept: bool
) -> None:
    run = Run(tmp_path)
    run.play(lambda: run.order(Amendment(end_tokens=end)))
    assert bool(run.num_samples) == any(run.directory.glob("fragments/*/average")) == is_kept


@pytest.mark.slow
@pytest.mark.parametrize(("growth", "is_kept"), [(2, False), (1, True)])
def test_so_it_does_in_the_long_pause_after_a_slow_sample(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, growth: int, is_kept: bool
) -> None:
    run, sample = Run(tmp_path), RunningAverage._sample_if_due

    async def sample_slowly(average: RunningAverage, fragment: int) -> float:
        return await sample(average, fragment) + 0.6  # and so pauses for 30 s

    async def amend_the_end() -> None:
        monkeypatch.setattr(RunningAverage, "_sample_if_due", sample_slowly)
        await run.swarm.train(15)
        end = growth * run.swarm.shells["anna"].node.strategy.tokens_merged
        await run.order(Amendment(end_tokens=end), 5 + 20 * is_kept)

    run.play(amend_the_end)
    assert any(run.directory.glob("fragments/*/average")) == is_kept


def test_a_member_keeps_no_average_in_a_run_with_an_end(tmp_path: Path) -> None:
    run = Run(tmp_path, end=EndSpec(tokens=10**6))
    run.play(lambda: run.swarm.train(1))
    assert not run.num_samples and np.array_equal(run.exported(), run.exported(newest=True))


@pytest.mark.slow
@pytest.mark.parametrize("is_end_amended", [False, True])
def test_a_run_with_an_end_evaluates_an_unstored_average_and_at_last_its_final_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_end_amended: bool
) -> None:
    monkeypatch.setattr(DriftingTrainer, "pull", 0.3)
    tables = {} if is_end_amended else {"end": EndSpec(tokens=10**6)}
    run = Run(tmp_path, {"num_fragments": 2}, **tables)
    run.is_evaluated = True

    async def evaluate_and_finish() -> None:
        await run.order(Amendment(end_tokens=10**6), seconds=90)
        newest = np.concatenate(run.swarm.anchors("anna"))
        errors = [np.linalg.norm(each - TARGET.ravel()) for each in (await run.evaluated(), newest)]
        assert errors[0] < 0.8 * errors[1]
        assert not any(run.directory.glob("fragments/*/average"))
        await run.order(Finish())
        await run.swarm.shells["anna"].finished.wait()
        assert np.array_equal(await run.evaluated(), np.concatenate(run.swarm.anchors("anna")))

    run.play(evaluate_and_finish, 10)
    assert np.array_equal(run.exported(), run.exported(newest=True))


def test_nodes_that_gossip_average_their_own_rounds(tmp_path: Path) -> None:
    run = Run(tmp_path, {"strategy": "gossip"})

    async def add_partner() -> None:
        run.start("bert")
        await run.swarm.train(30)

    run.play(add_partner, 0)
    assert run.num_samples > 2


def test_a_damaged_average_is_left_out_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = Run(tmp_path)
    run.play(lambda: run.swarm.train(1))
    for path in run.directory.glob("fragments/*/average"):
        path.write_bytes(path.read_bytes()[:-4] + b"oops")
    assert np.array_equal(run.exported(), run.exported(newest=True))
    assert "is damaged" in caplog.text
