"""What a node says it is doing: one sentence for each state, still while nothing happens."""

import asyncio
import errno
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace as Stub
from typing import Any, Self

import msgpack
import pytest
from tiny_run import A, B, Swarm, new_run, open_node, play_swarm, rot

from benchmarks.harness.drifting_trainer import TOKENS_PER_STEP
from benchmarks.harness.virtual_clock import run_virtual
from benchmarks.harness.virtual_network import VirtualNetwork
from benchmarks.harness.virtual_swarm import VirtualNode
from p2pdiloco.protocol import events
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p.nat.reach import PeerPath
from p2pdiloco_daemon.member.workloads.serving import ServingWorkload
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.metrics import metrics_text
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.system.disk import SaveFailure
from p2pdiloco_daemon.system.loop_lag import LagMonitor
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.learner.supervision.report import STILL_S, LearnerReport
from p2pdiloco_daemon.training.reporting.reporter import Reporter
from p2pdiloco_daemon.training.reporting.status import StatusBuilder
from p2pdiloco_daemon.training.rl.openai.routes import Completions
from p2pdiloco_daemon.training.rl.worker import worker as rollouts
from p2pdiloco_daemon.training.rl.worker.report import RolloutReport
from p2pdiloco_daemon.training.shell.node_shell import read_names
from tests.daemon.status.test_view import samples


class FakeNetwork:
    """Up, and perhaps without a bootstrap peer."""

    problem: str | None = None
    restarts = 0
    last_error: str | None = None
    has_twin = False

    def __init__(self, isolation_reason: Callable[[], str | None]) -> None:
        self.isolation_reason = isolation_reason

    def refusal(self) -> None:
        return None

    def reach(self) -> str:
        return "other nodes can dial this one"

    def tunnel_state(self) -> None:
        return None

    def paths(self) -> dict[str, PeerPath]:
        return {}

    def why_stays_relayed(self) -> None:
        return None

    def num_dependents(self) -> int:
        return 0

    def addresses(self) -> list[str]:
        return []

    def join_command(self) -> None:
        return None

    def refusals(self) -> dict[str, int]:
        return {}


class Shown(Reporter):
    """A reporter with the builder that it is attached to."""

    def attach(self, network: FakeNetwork) -> Self:
        """The node has started at time 0."""
        config = self.node.state.config
        self.builder = StatusBuilder(
            NodeDirectory(Path("/node"), config.run_id, "", ()),
            config.me,
            config.name,
            is_owner=config.is_owner,
            spec=self.spec,
            now=lambda: 0.0,
            network=network,
        )
        self.builder.now = self.now
        self.builder.attach(self)
        return self

    def status(self) -> view.Status:
        return self.builder.build()


def report_of(living: VirtualNode, problem: Callable[[], str | None] = lambda: None) -> Shown:
    return Shown(
        spec=RunSpec(name="first"),
        shell=living.shell,
        lag=LagMonitor(),
        now=asyncio.get_running_loop().time,
        export_command="p2pdiloco export",
        learner=LearnerReport(state=view.LearnerState.TRAINING),
    ).attach(FakeNetwork(problem))


async def still(swarm: Swarm, reporter: Shown) -> str:
    """The sentence, which does not tick: a reader of the page sees it change when something did."""
    sentence = reporter.status().sentence
    await swarm.train(7)
    assert reporter.status().sentence == sentence
    return sentence


def test_a_node_that_trains_says_with_whom(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        sentences = [report_of(living).status().sentence for living in swarm.nodes.values()]
        assert sentences == ["Training with 1 other member."] * 2
        assert report_of(swarm.nodes[A]).status().state is view.NodeState.TRAINING

    play_swarm(tmp_path, scenario)


@pytest.mark.exhaustive
def test_the_rate_of_merges_is_measured_while_nobody_looks(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(30)
        reporter = report_of(swarm.nodes[A])
        async with asyncio.TaskGroup() as group:
            measuring = group.create_task(reporter.keep_measuring())
            await swarm.train(100)
            measuring.cancel()
        completion = reporter.status().completion
        average = completion.tokens_merged / reporter.now()
        assert completion.tokens_per_s == pytest.approx(average, rel=0.3)
        assert [each.cause for each in reporter.status().findings] == [Cause.TRAINING]

    play_swarm(tmp_path, scenario)


def test_too_few_for_a_merge_say_so(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        sentence = report_of(swarm.nodes[A]).status().sentence
        assert sentence.startswith("Training with 1 other member; 3 nodes are needed for a merge")

    play_swarm(tmp_path, scenario, new_run(sync={"quorum": 3}))


@pytest.mark.exhaustive
def test_a_learner_without_rollouts_says_that_it_waits_for_them(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        reporter = report_of(swarm.nodes[A])
        reporter.learner.take(messages.Idle(), 0.0)
        status = reporter.status()
        assert ". This node waits for rollouts." in status.sentence
        assert status.learner.state is view.LearnerState.IDLE
        reporter.learner.take(messages.StepsDone(1, 1, 8, 0.1, 0.0, 0.0), reporter.now())
        assert reporter.status().sentence == "Training with 1 other member."

    play_swarm(tmp_path, scenario)


def test_a_node_that_gossips_says_so_and_how_far_apart_it_is(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        status = report_of(swarm.nodes[A]).status()
        assert status.sentence.startswith("Training with 1 other member, by gossip.")
        assert status.synchronizer is None
        assert not any(member.is_synchronizer for member in status.members)
        assert status.disagreement and 0 < (status.disagreement.parameters_share or 0) < 0.1
        assert {r.outcome for r in status.rounds} == {"mixed"}

    play_swarm(tmp_path, scenario, new_run(sync={"strategy": "gossip"}))


@pytest.mark.exhaustive
def test_a_dead_bootstrap_peer_worries_nobody_who_trains(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        status = report_of(swarm.nodes[A], lambda: "cannot reach boot").status()
        assert "boot" not in status.sentence

    play_swarm(tmp_path, scenario)


def test_a_node_alone_says_so_and_why(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A)
        await swarm.train(60)
        reporter = report_of(swarm.nodes[A], lambda: "cannot reach boot; trying again")
        assert reporter.status().state is view.NodeState.ISOLATED
        sentence = await still(swarm, reporter)
        assert sentence.startswith("No other node can be reached: training locally")
        assert sentence.endswith(" Cannot reach boot; trying again.")

    play_swarm(tmp_path, scenario)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({}, "merging only with itself"),
        ({"quorum": 2}, "2 are needed for a merge"),
        ({"strategy": "gossip"}, "mixing with nobody"),
    ],
)
def test_a_node_alone_says_what_becomes_of_its_steps(
    tmp_path: Path, changes: dict[str, Any], words: str
) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A)
        await swarm.train(20)
        sentence = await still(swarm, report_of(swarm.nodes[A]))
        assert sentence == f"Training locally, {words}. No other node trains in this run just now."

    play_swarm(tmp_path, scenario, new_run(sync=changes))


def test_a_node_that_holds_nothing_is_fetching(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, has_genesis=False)
        await swarm.train(60)
        reporter = report_of(swarm.nodes[A])
        assert reporter.status().state is view.NodeState.FETCHING
        assert await still(swarm, reporter) == "Fetching the model: 0 of 3 parts are here."

    play_swarm(tmp_path, scenario)


@pytest.mark.exhaustive
def test_without_a_learner_it_does_not_claim_to_train(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        reporter = report_of(swarm.nodes[A])
        reporter.learner.take(messages.Ready(5, "cpu", 0), 0.0)
        assert (await still(swarm, reporter)).startswith(
            "The learner has loaded the model, and has yet to finish its first step. 1 other"
        )

    play_swarm(tmp_path, scenario)


@pytest.mark.exhaustive
def test_settling_is_told_until_it_is_done(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        reporter = report_of(swarm.nodes[A])
        await swarm.settle()
        assert reporter.status().state is view.NodeState.SETTLED
        assert "everything that was merged has arrived" in await still(swarm, reporter)
        swarm.nodes[A].node.state.registers[0].asked = B
        assert reporter.status().state is not view.NodeState.SETTLED
        assert "still on its way" in reporter.status().sentence

    play_swarm(tmp_path, scenario)


def test_a_node_that_leaves_says_so(tmp_path: Path) -> None:
    async def main() -> None:
        async with open_node(VirtualNetwork(), tmp_path) as living:
            reporter = report_of(living)
            reporter.stopping = True
            assert reporter.status().state is view.NodeState.STOPPING
            assert reporter.status().sentence == "Leaving: saving and saying goodbye."
            await living.shell.leave(1.0)
            reporter.stopping = False
            assert reporter.status().state is view.NodeState.STOPPING

    run_virtual(main())


def test_a_disk_that_refuses_is_in_the_sentence(tmp_path: Path) -> None:
    async def main() -> None:
        async with open_node(VirtualNetwork(), tmp_path) as living:
            living.storage.save_json("node", {"no JSON": object()})
            await living.storage.disk.run(lambda: None)
            await asyncio.sleep(0)
            status = report_of(living).status()
            assert "The checkpoint cannot be written" in status.sentence
            assert "not JSON serializable" in str(status.checkpoint.error)

    run_virtual(main())


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (OSError(errno.ENOSPC, "Kein Platz"), Cause.DISK_FULL),
        (OSError(errno.EIO, "No space left on device"), Cause.DISK_ERROR),
    ],
)
def test_a_full_disk_is_known_by_the_errors_number(
    error: OSError, cause: Cause, tmp_path: Path
) -> None:
    def write() -> None:
        with disk_access(tmp_path):
            raise error

    async def main() -> None:
        async with open_node(VirtualNetwork(), tmp_path) as living:
            living.storage.disk.save("file", write)
            await living.storage.disk.run(lambda: None)
            await asyncio.sleep(0)
            assert report_of(living).status().findings[0].cause is cause

    run_virtual(main())


def test_damage_in_memory_stays_visible_after_it_was_mended(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A)
        await swarm.train(20)
        reporter = report_of(swarm.nodes[A])
        rot(swarm.nodes[A].storage.replica.state(2))
        await swarm.train(20)
        whole, _, damaged = reporter.status().fragments
        assert (whole.damaged_times, whole.mended_s_ago) == (0, None)
        assert damaged.damaged_times == 1 and damaged.state is view.FragmentSync.IN_SYNC
        assert damaged.mended_s_ago is not None and 0 < damaged.mended_s_ago < 20
        told = [event.text for event in reporter.status().events]
        assert any(re.match(r"fragment 2 v\d+ was damaged in memory", text) for text in told)

    play_swarm(tmp_path, scenario)


def test_the_parts_of_the_status_agree_with_the_swarm(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        status = report_of(swarm.nodes[A]).status()
        assert status.tokens.adds_up and status.tokens.processed % TOKENS_PER_STEP == 0
        assert status.tokens.merged > 0 and status.merges_total > 10
        assert [m.peer for m in status.members if m.is_self] == [swarm.peer(A)]
        assert {m.peer for m in status.members} == {swarm.peer(A), swarm.peer(B)}
        assert all(re.fullmatch("[0-9a-f]{12}", str(f.digest)) for f in status.fragments)
        assert 0 < status.first_merge_s == swarm.nodes[A].shell.first_merge_at < 20
        assert status.rounds[0].seconds_ago <= status.rounds[-1].seconds_ago
        assert status.events[0].seconds_ago <= status.events[-1].seconds_ago
        assert status.to_json()["tokens"]["adds_up"]

    play_swarm(tmp_path, scenario)


def test_a_learner_adds_up() -> None:
    report = LearnerReport()
    report.take(messages.Ready(5, "cpu", 3), 0.0)
    assert (report.state, report.step) == (view.LearnerState.WAITING, 3)
    for step, loss in ((4, 2.0), (5, 1.0)):
        report.take(
            messages.StepsDone(step=step, steps=1, tokens=8, step_s=0.99, stall_s=0.01, loss=loss),
            float(step),
        )
    assert report.state is view.LearnerState.TRAINING
    assert report.loss == report.losses.points()[-1][1] == 1.0
    assert report.stall_share == pytest.approx(0.01)
    report.take(messages.Evaluated(step=5, loss=1.5, seconds=0.1), 6.0)
    report.take(learners.Died("killed by SIGKILL", 1.0), 7.0)
    assert (report.held_out_loss, report.restarts) == (1.5, 1)
    assert (report.state, report.last_error) == (
        view.LearnerState.RESTARTING,
        "killed by SIGKILL",
    )


STEP = messages.StepsDone(step=1, steps=1, tokens=8, step_s=1.0, stall_s=0.0, loss=1.0)


def test_only_a_classifier_has_an_accuracy() -> None:
    report = LearnerReport()
    report.take(messages.Evaluated(1.0, 10, 0.1), 0.0)
    assert (report.held_out_accuracy, report.accuracies.points()) == (None, ())
    report.take(messages.Evaluated(1.0, 20, 0.1, accuracy=0.5), 0.0)
    assert (report.held_out_accuracy, report.accuracies.points()) == (0.5, ((20, 0.5),))


@pytest.mark.exhaustive
def test_a_script_may_be_away_report_no_loss_and_pause(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        reporter = report_of(swarm.nodes[A])
        reporter.learner.take(learners.Detached("the script has ended"), 0.0)
        status = reporter.status()
        assert status.sentence == (
            "Waiting for a script: call p2pdiloco.attach in it. The script has ended. "
            "1 other node continues meanwhile."
        )
        assert status.learner == replace(
            view.Learner(), state="detached", is_script=True, step_s=status.learner.step_s
        )
        reporter.learner.take(replace(STEP, loss=float("nan")), reporter.now())
        status = reporter.status()
        assert status.sentence.startswith("Training with") and not status.loss_curve
        assert "NaN" not in metrics_text(status)
        await swarm.train(2 * STILL_S)
        assert "as when it evaluates or sleeps" in reporter.status().sentence

    play_swarm(tmp_path, scenario)


@pytest.mark.parametrize(
    "packed", [b"\xc1", *map(msgpack.packb, ([1], {"a": [-1]}, {"a": ["x"]}, {b"a": [1]}))]
)
def test_invalid_counts_of_experts_are_an_error_of_the_learner(packed: bytes) -> None:
    report = LearnerReport()
    report.take(messages.Routed(1, 1, 1, packed), 0.0)
    assert report.experts is None and "experts" in report.last_error


def test_of_too_many_experts_the_first_layers_are_listed() -> None:
    report = LearnerReport()
    report.take(messages.Routed.of(1, 1, {f"layers.{n}": [7] * 512 for n in range(100)}), 0.0)
    assert (len(report.experts.layers), report.experts.num_layers) == (64, 100)


@pytest.mark.parametrize("loss", [float("nan"), float("inf")])
def test_the_loss_is_shown_again_after_a_step_that_went_wrong(loss: float) -> None:
    report = LearnerReport()
    for each in (3.0, loss, 2.0):
        report.take(replace(STEP, loss=each), 1.0)
    assert report.loss == 2.0


@pytest.mark.parametrize(
    ("step_s", "silence_s", "stands_still"),
    [(1.0, STILL_S, False), (1.0, STILL_S + 1, True), (9.0, STILL_S + 1, False), (9.0, 200, True)],
)
def test_a_learner_without_a_step_for_long_stands_still(
    step_s: float, silence_s: float, stands_still: bool
) -> None:
    report = LearnerReport()
    report.take(STEP, 10.0)
    assert report.stands_still(10.0 + silence_s, step_s) is stands_still


def test_who_has_not_begun_or_rests_or_is_started_again_does_not_stand_still() -> None:
    beginning, resting, dead = LearnerReport(), LearnerReport(paused=True), LearnerReport()
    resting.take(STEP, 0.0)
    dead.take(STEP, 0.0)
    dead.take(learners.Died("killed by SIGKILL", 1.0), 1.0)
    assert not any(report.stands_still(1e6, 1.0) for report in (beginning, resting, dead))


def test_the_time_that_a_node_has_slept_is_not_held_against_its_learner() -> None:
    report = LearnerReport()
    report.take(STEP, 10.0)
    report.note_sleep(1000.0)
    assert not report.stands_still(1000.0 + STILL_S, 1.0)
    assert report.stands_still(1001.0 + STILL_S, 1.0)


def test_a_learner_with_a_share_does_not_wait_for_rollouts() -> None:
    report = LearnerReport()
    for event, state in (
        (STEP, view.LearnerState.TRAINING),
        (messages.Idle(), view.LearnerState.IDLE),
        (learners.ShareQueued(), view.LearnerState.TRAINING),
    ):
        report.take(event, 10.0)
        assert report.state is state
    assert report.stands_still(11.0 + STILL_S, 1.0)


@pytest.mark.slow
def test_a_learner_that_hangs_is_told_and_has_no_speed(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        reporter = report_of(swarm.nodes[A])
        reporter.learner.take(STEP, reporter.now())
        assert reporter.status().learner.tokens_per_s
        reporter.learner.stepped_at = reporter.now() - 2 * STILL_S
        assert "has taken no step for more than 60 s" in await still(swarm, reporter)
        assert reporter.status().learner.tokens_per_s is None

    play_swarm(tmp_path, scenario)


def test_a_rollout_worker_that_is_down_is_told(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(20)
        reporter = report_of(swarm.nodes[A])
        serving = ServingWorkload(Stub(requests=Stub(completions=Completions())), Stub(), Stub())
        serving.worker_report = RolloutReport()
        reporter.workload = serving
        told = "The rollout worker has stopped, and is being restarted. Killed by SIGKILL."
        assert told not in reporter.status().sentence
        serving.worker_report.take(rollouts.Died("killed by SIGKILL", 1.0), reporter.now())
        assert reporter.status().sentence.startswith(told)

    play_swarm(tmp_path, scenario)


def test_a_dead_learner_is_named_until_its_successor_steps_even_if_alone(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A)
        await swarm.train(20)
        reporter = report_of(swarm.nodes[A])
        for event in (
            learners.Died("it ended; a.txt is missing", 1.0),
            messages.Ready(5, "cpu", 0),
        ):
            reporter.learner.take(event, reporter.now())
            assert reporter.status().state is view.NodeState.ERROR
            assert "a.txt is missing" in await still(swarm, reporter)
        reporter.learner.take(STEP, reporter.now())
        assert reporter.status().state is view.NodeState.ISOLATED

    play_swarm(tmp_path, scenario)


def test_a_node_whose_partner_has_gone_silent_is_isolated(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(30)
        state = swarm.nodes[A].node.state
        state.membership.members[swarm.peer(B)].alive_until = 0.0
        assert report_of(swarm.nodes[A]).status().findings[0].cause is Cause.ISOLATED
        assert swarm.peer(B)[-8:] in report_of(swarm.nodes[A]).status().findings[0].detail
        state.membership.members[swarm.peer(B)].left = True
        assert report_of(swarm.nodes[A]).status().findings[0].cause is Cause.ALONE

    play_swarm(tmp_path, scenario)


def test_a_node_that_only_serves_does_not_say_that_its_learner_starts(tmp_path: Path) -> None:
    async def main() -> None:
        async with open_node(VirtualNetwork(), tmp_path) as living:
            reporter = report_of(living)
            reporter.learner = None
            assert reporter.status().learner.state is view.LearnerState.STOPPED

    run_virtual(main())


def test_an_absent_member_keeps_its_name_through_restarts_of_this_node(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(1)
        state = swarm.nodes[B].node.state
        state.config = replace(state.config, name="kitchen")
        await swarm.train(10)
        await swarm.kill(B)
        for _ in range(2):
            swarm.nodes[A].shell.save()
            await swarm.train(0.001)
            await swarm.kill(A)
            swarm.start(A)
            await swarm.train(1)
        swarm.nodes[A].shell.post(events.PeersFound((swarm.peer(B),)))
        await swarm.train(1)
        reporter = report_of(swarm.nodes[A])
        reporter.measure()
        assert reporter.status().members[1].name == "kitchen"
        assert reporter.insert_names(swarm.peer(B)).startswith("kitchen (")

    play_swarm(tmp_path, scenario)


@pytest.mark.parametrize("saved", [None, ["anna"], {"anna": 1}, {"anna": "\x1b[2J"}])
def test_damaged_names_are_left_out(saved: object) -> None:
    assert read_names(saved) == {}


def test_a_failed_save_of_the_learner_is_told_until_one_succeeds() -> None:
    report, failed = LearnerReport(), messages.CheckpointFailed("No space left on device", True)
    report.take(failed, 0.0)  # at the start: an old checkpoint could not be read
    assert report.save_error is None
    for event in (messages.Saving(True), failed, messages.Saving(False), messages.Saving(True)):
        report.take(event, 0.0)
    assert report.save_error == SaveFailure(failed.reason, is_disk_full=True)
    report.take(messages.Saving(False), 0.0)
    assert report.save_error is None


@pytest.mark.exhaustive
def test_a_node_without_a_core_shows_the_tokens_that_it_has_saved(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(60)
        running = report_of(swarm.nodes[A]).status()
        swarm.nodes[A].shell.save()
        await swarm.train(0.001)
        status = StatusBuilder.of_member(
            NodeDirectory(tmp_path / A, "run", "", ()), A, None
        ).build()
        assert status.tokens == running.tokens and status.tokens.merged > 0
        metrics = samples(metrics_text(status))
        assert metrics["tokens_merged"] == running.tokens.merged
        assert metrics["ledger_tokens_processed"] == running.tokens.processed
        assert metrics["tokens_processed_total"] == 0  # a counter starts with the process

    play_swarm(tmp_path, scenario)


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b'{"core": {"ledger": {"pending": 1}}}'])
def test_a_damaged_ledger_is_told_and_shown_as_empty(
    content: bytes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "node.json").write_bytes(content)
    status = StatusBuilder.of_member(NodeDirectory(tmp_path, "run", "", ()), A, None).build()
    assert status.tokens == view.TokenLedger()
    assert "node.json cannot be shown" in caplog.text
