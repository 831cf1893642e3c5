"""The bootstrap peer scores sparingly, always scores the final model, and never loses the best."""

import asyncio
import errno
import math
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing
from copy import copy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from inline_disk import InlineDisk

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.optim.averaging import Average
from p2pdiloco.optim.fragment_state import NO_MOMENTUM, make_state
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.duration import Work
from p2pdiloco.planning.evaluation import (
    POINT_PERIOD_S,
    TIME_SHARE,
    UNKNOWN_SIZE,
    Costs,
    HeldOutSize,
    TimeAccount,
)
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco.protocol.state import Condition
from p2pdiloco.protocol.suspicion import Accusation
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_loop import EvaluationLoop
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.held_out_evaluation import (
    EvaluationOptions,
    Findings,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.model_process import (
    GaveWay,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files import evaluation_history
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import Scale, best_path, read_best
from p2pdiloco_daemon.owner.bootstrap_peer.files.curves import CurveWriter, curves_path
from p2pdiloco_daemon.status.whole_run import Answer, GeneralResult, Sample
from p2pdiloco_daemon.storage import write_budget
from p2pdiloco_daemon.storage.average_files import Averaged
from p2pdiloco_daemon.training.learner.messages import HeldOutScore

EVALUATION_S = 10.0
BASE_LOSS = 9
SAMPLES = (Sample("2+2?", Answer("5", is_cut=True), Answer("4", is_cut=False)),)


class NodeStub(SimpleNamespace):
    has_left_finished = False

    @property
    def is_finished(self) -> bool:
        return self.condition is Condition.FINISHED or self.has_left_finished


class Run:
    """A model of one value, which is its loss."""

    def __init__(self, directory: Path, curves: CurveWriter) -> None:
        self.directory, self.curves = directory, curves
        self.progress = SimpleNamespace(
            tokens_merged=0,
            end_tokens=None,
            awaits_start=False,
            is_changing_lineage=False,
            has_unchecked_work=False,
            is_drained=False,
            epoch=0,
        )
        self.flagged: dict[str, Accusation] = {}
        fragment = SimpleNamespace(index=0, chain=Chain(0, ""), is_catching_up=False)
        self.node: Any = NodeStub(
            condition=Condition.FOLLOWING,
            config=SimpleNamespace(initial_tokens=0, rolls_out=False),
            read=SimpleNamespace(
                progress=lambda: copy(self.progress),
                defences=lambda: SimpleNamespace(flagged=self.flagged),
                fragments=lambda: [fragment],
                ready_heartbeats=lambda: dict(self.members),
                speed=lambda: SimpleNamespace(
                    tokens_per_s=sum(beat.tokens_per_s for _, beat in self.members), left_s=None
                ),
            ),
        )
        self.state = make_state(0, 0, np.full(1, BASE_LOSS, np.float32), NO_MOMENTUM)
        self.scale = Scale()
        self.average: Any = None
        self.disk = InlineDisk()
        self.num_scores = 0
        self.members: list[tuple[None, SimpleNamespace]] = []
        self.num_base_scores = 0
        self.has_learner = False
        self.is_paused = False
        self.held_out = UNKNOWN_SIZE
        self.forecast: Work | None = None
        self.time_left_s: Callable[[], float] = lambda: math.inf
        self.work: Work | None = None
        self.fails_at: str | None = None
        self.precision, self.is_learner_starting = "float32", False
        self.account = TimeAccount()

    def merge(self, loss: float) -> None:
        version = self.state.version + 1
        self.state = make_state(0, version, np.full(1, loss, np.float32), NO_MOMENTUM)
        self.progress.tokens_merged += 100

    def follow(self, losses: Sequence[float | None], every_s: float = 300) -> Evaluator:
        """Makes a merge for each loss."""

        async def scene(*_: object) -> None:
            self.account.add_steps(asyncio.get_running_loop().time() + 1, 1.0, tokens=1)
            for loss in losses:
                if loss is not None:
                    self.merge(loss)
                await asyncio.sleep(every_s)

        return self.play(scene)

    def play(self, scene: Callable[[Evaluator, EvaluationLoop], Awaitable[None]]) -> Evaluator:
        """Starts an evaluator as after a restart, and runs it during the scene."""
        replica = SimpleNamespace(
            fragments=[SimpleNamespace(index=0, size=1)], state=lambda _: self.state
        )
        storage: Any = SimpleNamespace(replica=replica, disk=self.disk)
        evaluator = Evaluator(
            self.directory, self.node, storage, self.curves, self.scale, self.average
        )

        async def main() -> None:
            if not self.has_learner:
                self.account = TimeAccount()
                self.account.begin(asyncio.get_running_loop().time())
            async with asyncio.TaskGroup() as tasks:
                loop = EvaluationLoop(
                    self.node, evaluator, self, self.forecast, self.time_left_s, self.work
                )
                running = tasks.create_task(loop.run())
                await scene(evaluator, loop)
                running.cancel()

        run_virtual(main())
        return evaluator

    def lend_learner(self) -> None:
        """EvaluationHistory go to a learner that trains, and that foresees their time."""
        self.members = [(None, SimpleNamespace(step_s=1, tokens_per_s=50))]
        self.has_learner = True
        self.account.sample_tokens = round(2 * EVALUATION_S)

    def loading_s(self, _forecast_s: float) -> float:
        return 0.0

    async def check(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        return (await self.evaluate(anchors, EvaluationOptions())).merged

    def costs(self) -> Costs | None:
        now = asyncio.get_running_loop().time()
        return None if self.is_learner_starting else self.account.costs(now)

    def _score_of(self, loss: float) -> HeldOutScore:
        return HeldOutScore(loss + 2 * (self.precision == "4bit"), precision=self.precision)

    async def evaluate(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        self.num_scores += wanted.loss
        self.num_base_scores += wanted.base
        await asyncio.sleep(EVALUATION_S * wanted.loss)
        for _ in range(bool(anchors) + wanted.base):
            self.account.charge(EVALUATION_S, sample_share=1.0)
        if self.fails_at == "start" or (anchors and anchors[0][0] < 0):
            raise UserError("no memory")
        if self.fails_at == "node":
            raise GaveWay("the node has started")
        found = Findings(
            merged=self._score_of(float(anchors[0][0])) if anchors else None,
            base=self._score_of(BASE_LOSS) if wanted.base else None,
        )
        if self.fails_at == "samples":
            return found._replace(problem="no cache")
        if self.fails_at == "earlier answers" and not wanted.loss:
            raise UserError("no memory")
        general = general_of(float(anchors[0][0])) if wanted.answers and anchors else None
        return found._replace(samples=SAMPLES if wanted.answers else (), general=general)


def general_of(loss: float) -> GeneralResult:
    sample = Sample("Why?", Answer("Because.", is_cut=False), Answer(f"{loss:g}", is_cut=False))
    return GeneralResult(sample=sample, words=f"{loss:g}", loss=loss)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    best_path(tmp_path).parent.mkdir()
    with closing(CurveWriter(tmp_path)) as curves:
        yield Run(tmp_path, curves)


def test_nothing_is_scored_before_a_merge_or_in_the_first_minute(run: Run) -> None:
    run.follow([None])
    run.follow([3], every_s=POINT_PERIOD_S - 2)
    assert run.num_scores == 0


def test_a_process_keeps_to_the_budget_and_pays_for_each_score_afterwards(run: Run) -> None:
    run.follow([3] * 210, every_s=10)
    assert run.num_scores + run.num_base_scores == 1 + TIME_SHARE * 2100 // EVALUATION_S


def test_the_final_model_is_scored_at_once_and_only_once(run: Run) -> None:
    run.node.condition = Condition.FINISHED
    assert run.follow([3], every_s=EVALUATION_S + 2).status().loss == 3
    assert run.follow([None]).is_up_to_date and run.num_scores == 1


def test_a_best_model_waits_for_the_budget_or_the_end(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_budget, "BYTES_PER_DAY", 1)
    assert run.follow([3, 2, 4]).status().best_loss == 2
    assert not best_path(run.directory).exists()
    run.node.condition = Condition.FINISHED
    run.follow([None], every_s=2)
    assert read_best(run.directory, [1])[0].loss == 2 and not run.disk.deferred_writes


def test_the_best_model_and_the_curve_outlive_worse_models_and_restarts(run: Run) -> None:
    run.follow([3, 2])
    assert run.follow([4]).status().curve == ((0, BASE_LOSS), (100, 3), (200, 2), (300, 4))
    scored, [anchor] = read_best(run.directory, [1])
    assert (scored.versions, scored.tokens, scored.loss, anchor[0]) == ((2,), 200, 2, 2)


def test_the_average_is_scored_and_kept_in_place_of_the_newest_model(run: Run) -> None:
    async def up_to(states: object) -> list[Averaged]:
        return [Averaged(Average(1, "", 100, num_samples=2), np.full(1, 2, np.float32))]

    run.average = SimpleNamespace(can_add=lambda states: True, up_to=up_to, is_in_use=True)
    assert run.follow([3]).status().loss == 2
    scored, [anchor] = read_best(run.directory, [1])
    assert scored.is_average and anchor[0] == 2


def test_an_average_is_not_taken_for_the_final_model_with_which_it_ends(run: Run) -> None:
    async def up_to(states: object) -> list[Averaged] | None:
        average = Averaged(Average(1, "", 100, num_samples=2), np.full(1, 2, np.float32))
        return [average] if run.average.is_in_use else None

    async def skip_the_result(evaluator: Evaluator, _: EvaluationLoop) -> None:
        evaluator.cut_short()

    run.average = SimpleNamespace(can_add=lambda states: True, up_to=up_to, is_in_use=True)
    run.follow([3])
    run.node.condition = Condition.FINISHED
    run.average.is_in_use = False
    assert run.play(skip_the_result).status().comparison is None
    status = run.follow([None]).status()
    assert (status.loss, status.best_loss) == (3, 2)
    assert status.earlier_model


def test_an_rl_run_keeps_the_highest_reward_and_shows_no_loss(run: Run) -> None:
    run.scale = Scale(is_reward=True)
    status = run.follow([0.75, 0.25, 0.5]).status()
    assert (status.reward, status.best_reward) == (-0.5, -0.25)
    assert [reward for _, reward in status.reward_curve[1:]] == [-0.75, -0.25, -0.5]
    assert status.loss is status.best_loss is status.base_loss is None and not status.curve


def test_a_full_disk_keeps_the_earlier_best(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left")

    run.follow([3])
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", refuse)
        assert run.follow([2]).problem
    assert read_best(run.directory, [1])[0].loss == 3
    assert run.follow([None]).status().best_loss == 2


def test_a_failure_is_shown_and_does_not_hold_up_the_end(run: Run) -> None:
    run.node.condition = Condition.FINISHED
    evaluator = run.follow([-1], every_s=POINT_PERIOD_S)
    assert evaluator.problem == "the evaluation failed: no memory"
    assert evaluator.is_up_to_date and run.num_scores == 1


def test_a_score_that_gives_way_to_the_node_is_no_failure_and_is_made_later(run: Run) -> None:
    run.fails_at = "node"
    assert run.follow([3]).problem is None and run.num_scores
    run.node.condition = Condition.FINISHED

    async def scene(evaluator: Evaluator, _: EvaluationLoop) -> None:
        await asyncio.sleep(100)
        assert not (evaluator.problem or evaluator.is_up_to_date)
        run.fails_at = None
        await asyncio.sleep(100)

    assert run.play(scene).status().samples == SAMPLES


def test_a_best_model_with_a_false_merge_is_dropped(run: Run) -> None:
    run.follow([3])
    run.flagged["liar"] = Accusation("a false merge", proof="ab")
    assert run.follow([None], every_s=2).best is None
    assert not best_path(run.directory).exists()


def test_a_damaged_best_model_is_not_exported(run: Run) -> None:
    run.follow([3])
    best_path(run.directory).write_bytes(best_path(run.directory).read_bytes()[:-1] + b"x")
    with pytest.raises(StoreError, match="is damaged"):
        read_best(run.directory, [1])


def test_tensorboard_reads_one_curve_across_restarts(run: Run) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    run.follow([3, 2])
    with closing(CurveWriter(run.directory)) as run.curves:
        run.follow([1])
        events = EventAccumulator(str(curves_path(run.directory))).Reload()
    points = [(event.step, event.value) for event in events.Scalars("loss/held_out")]
    assert points == [(0, BASE_LOSS), (100, 3), (200, 2), (300, 1)]


@pytest.mark.parametrize("step_s", [1, 0], ids=["train", "wait for the start"])
def test_the_base_is_scored_once_when_members_are_ready_and_is_never_the_best(
    run: Run, step_s: float
) -> None:
    run.members = [(None, SimpleNamespace(step_s=0, is_loaded=False, tokens_per_s=0))]
    assert run.follow([None]).status().curve == ()
    run.members = [(None, SimpleNamespace(step_s=step_s, is_loaded=not step_s, tokens_per_s=0))]
    status = run.follow([None], every_s=EVALUATION_S + 2).status()
    assert (status.curve, status.base_loss) == (((0, BASE_LOSS),), BASE_LOSS)
    assert status.loss is status.best_loss is None
    assert run.follow([12, 11]).status().best_loss == 11 and run.num_base_scores == 1


def test_a_base_that_could_not_be_scored_goes_with_the_next_model(run: Run) -> None:
    run.members, run.fails_at = [(None, SimpleNamespace(step_s=1, tokens_per_s=0))], "start"
    assert "no memory" in run.follow([None]).status().comparison_problem
    assert run.num_scores == 1
    run.members, run.fails_at = [], None
    status = run.follow([3]).status()
    assert status.curve == ((0, BASE_LOSS), (100, 3)) and not status.comparison_problem


def test_neither_thinning_nor_a_rollback_drops_the_start(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(evaluation_history, "CURVE_POINTS_MAX", 4)
    curve = run.follow([8, 7, 6, 5, 4]).status().curve
    assert (len(curve), curve[0], curve[-1]) == (4, (0, BASE_LOSS), (500, 4))
    run.progress.tokens_merged = -50
    assert run.follow([3]).status().curve == ((0, BASE_LOSS), (50, 3))


def test_the_comparison_comes_at_the_end_and_outlives_a_restart(run: Run) -> None:
    assert run.follow([3]).status().comparison is None
    run.node.condition = Condition.FINISHED
    for _ in range(2):
        status = run.follow([None]).status()
        assert status.comparison == "held-out loss: 9.0000 before training, 3.0000 after"
        assert status.samples == SAMPLES and run.num_scores == 2
    run.node.condition = Condition.FOLLOWING  # an amendment has moved the end
    assert not run.follow([None]).status().samples


def test_the_result_stays_on_the_page_while_the_node_leaves(run: Run) -> None:
    run.node.condition = Condition.FINISHED
    evaluator = run.follow([3])
    shown = evaluator.status()
    run.node.condition = Condition.LEFT
    run.node.has_left_finished = True
    assert evaluator.status() == shown and shown.comparison and shown.samples


def test_a_falling_loss_never_shows_as_a_jump(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    retention = SimpleNamespace(best=None, candidate=object)
    retention.offer = lambda _, loss: vars(retention).update(
        best=SimpleNamespace(version=1, loss=loss)
    )

    async def scene(evaluator: Evaluator, _: EvaluationLoop) -> None:
        async def write_slowly(*_: object, is_forced: bool) -> None:
            await asyncio.sleep(5)

        monkeypatch.setattr(run.disk, "write_or_defer", write_slowly)
        evaluator._retention = retention
        for loss in (1.4, 0.2):
            run.merge(loss)
            for _second in range(600):
                await asyncio.sleep(1)
                assert not evaluator.status().jump
        assert retention.best.loss == pytest.approx(0.2)

    run.play(scene)


def test_a_run_that_has_done_harm_says_so(run: Run) -> None:
    run.node.condition = Condition.FINISHED
    assert run.follow([10]).status().comparison.endswith("training has made the loss worse")


def test_a_negligible_rise_is_not_called_harm(run: Run) -> None:
    run.node.condition = Condition.FINISHED
    comparison = run.follow([BASE_LOSS + 0.002]).status().comparison
    assert comparison == "held-out loss: 9.0000 before training, 9.0020 after"


@pytest.mark.parametrize("stage", ["start", "samples"])
def test_samples_that_fail_lose_no_score_and_are_made_after_a_restart(run: Run, stage: str) -> None:
    run.follow([3])
    run.node.condition, run.fails_at = Condition.FINISHED, stage
    evaluator = run.follow([None])
    status = evaluator.status()
    assert status.comparison.endswith("3.0000 after") and not status.problem
    assert status.comparison_problem and evaluator.is_up_to_date and run.num_scores == 2
    run.fails_at = None
    assert run.follow([None]).status().samples == SAMPLES


@pytest.mark.parametrize("bytes_per_day", [1, 10**9], ids=["in memory", "on disk"])
def test_the_best_model_and_the_base_follow_a_change_of_precision(
    run: Run, monkeypatch: pytest.MonkeyPatch, bytes_per_day: int
) -> None:
    def merge(loss: float) -> None:
        run.precision = "4bit" if loss in (3, 2.5) else "float32"
        Run.merge(run, loss)

    monkeypatch.setattr(write_budget, "BYTES_PER_DAY", bytes_per_day)
    monkeypatch.setattr(run, "merge", merge)
    status = run.follow([3, 4], every_s=700).status()  # 4 is below the 5 that 4 bits made of 3
    assert (status.best_loss, status.best_tokens, status.base_loss) == (3, 100, BASE_LOSS)
    run.node.condition = Condition.FINISHED
    status = run.follow([2.5]).status()
    assert (status.best_loss, status.best_tokens) == (4.5, 300)
    assert status.precisions == ["float32", "4bit"]
    assert status.comparison == "held-out loss in 4bit: 11.0000 before training, 4.5000 after"


def test_nothing_is_scored_while_the_owners_learner_starts(run: Run) -> None:
    run.lend_learner()
    run.is_learner_starting = True
    assert not run.follow([3]).problem and run.num_scores == 0


def test_a_diverged_model_is_not_compared(run: Run) -> None:
    run.follow([3])
    run.node.condition = Condition.FINISHED
    status = run.follow([float("inf")]).status()
    assert status.problem == "the evaluation failed: its loss is inf"
    assert not status.comparison and not status.samples


def test_in_a_short_run_the_owners_learner_only_trains_and_the_result_has_the_base(
    run: Run,
) -> None:
    run.lend_learner()
    run.progress.end_tokens = 200
    run.follow([None, 3], every_s=5)
    assert run.num_scores == 0
    run.node.condition = Condition.FINISHED
    status = run.follow([2]).status()
    assert status.comparison == "held-out loss: 9.0000 before training, 2.0000 after"
    assert status.samples == SAMPLES


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "kind", "is_beaten"),
    [
        *((last, "new", True) for last in (2.25, float("nan"), float("inf"))),
        *((last, "new", False) for last in (1.5, 2.03)),
        *((3, kind, False) for kind in ("rl", "rolled back")),
    ],
)
def test_a_clearly_better_earlier_model_replaces_the_final_one(
    run: Run, last: float, kind: str, is_beaten: bool
) -> None:
    run.scale = Scale(is_reward=kind == "rl")
    assert run.follow([3, 2, 4], every_s=400).status().earlier_model is None
    run.node.condition, run.progress.epoch = Condition.FINISHED, int(kind == "rolled back")
    run.follow([last])
    words = run.follow([None]).status().earlier_model or ""
    assert ("at 50% of the run was clearly better (held-out loss 2.0000)" in words) == is_beaten
    assert evaluation_history.read_history(run.directory).beaten == ((0, 4) if is_beaten else None)


@pytest.mark.parametrize(
    ("curve", "last", "first_saved", "exported"),
    [([3, 2], 1.5, 1.5, 1.5), ([3, 2], 4, 4, 2), ([2, 4], 5, 2, 2), ([2, 4], 1, 2, 1)],
)
def test_the_curve_chooses_the_model_to_save_first_and_only_the_result_the_one_to_keep(
    run: Run, curve: list[float], last: float, first_saved: float, exported: float
) -> None:
    evaluator = run.follow(curve, every_s=400)
    run.merge(last)
    run.node.condition = Condition.FINISHED
    assert run_virtual(evaluator.result(is_evaluating=True)).anchors == [first_saved]
    unevaluated = run_virtual(evaluator.result(is_evaluating=False))
    assert unevaluated.anchors == [last] and unevaluated.evaluated is None
    result = run_virtual(run.follow([None]).result(is_evaluating=False))
    assert result.anchors == [exported] and result.is_earlier == (exported != last)
    assert result.evaluated and (result.base_loss, result.evaluated.loss) == (BASE_LOSS, exported)


@pytest.mark.parametrize(("last", "exported", "earlier"), [(1.5, 1.5, None), (4, 2, "2")])
def test_the_general_chats_are_those_of_the_exported_model(
    run: Run, last: float, exported: float, earlier: str | None
) -> None:
    assert run.follow([3, 2], every_s=400).general() is None
    run.node.condition = Condition.FINISHED
    run.follow([last])
    evaluator = run.follow([None])  # It has been started again.
    general = evaluator.general()
    assert general.loss == exported == evaluator.history.general_of(evaluator.best).loss
    assert evaluator.history.general_of(evaluator.history.newest).loss == last
    assert general.sample.after.text == f"{last:g}"
    assert (general.sample.earlier and general.sample.earlier.text) == earlier
    assert bool(evaluator.status().samples[0].earlier) == bool(earlier)


def test_the_final_models_general_loss_does_not_stand_in_for_the_exported_ones(run: Run) -> None:
    run.follow([2])
    run.node.condition, run.fails_at = Condition.FINISHED, "earlier answers"
    evaluator = run.follow([4])
    status = evaluator.status()
    assert status.earlier_model and "no memory" in status.comparison_problem
    assert evaluator.general() is None and evaluator.is_up_to_date


def test_a_small_curve_is_a_change_from_the_base_until_the_result(run: Run) -> None:
    during = evaluation_history.with_changes(run.follow([3]).status())
    assert (during.change_curve, during.loss_change) == ([(0, 0), (100, -6)], -6)
    run.node.condition = Condition.FINISHED
    final = evaluation_history.with_changes(run.follow([2]).status())
    assert (final.change_curve[-1], final.loss_change, final.loss) == ((200, -7), None, 2)


def test_the_choice_of_an_earlier_model_is_written_once_the_disk_works_again(run: Run) -> None:
    run.follow([2])
    run.node.condition = Condition.FINISHED
    evaluator, path = run.follow([4]), best_path(run.directory).with_name("scores.json")
    path.unlink()
    path.mkdir()

    async def end() -> None:
        asyncio.get_running_loop().call_later(100, path.rmdir)
        await evaluator.save_choice()

    run_virtual(end())
    assert evaluation_history.read_history(run.directory).beaten == (0, 2)


def test_scores_without_a_new_best_are_counted_across_restarts(run: Run) -> None:
    assert [run.follow([loss]).num_evaluations_since_best for loss in (3, 4, 3, 2)] == [0, 1, 2, 0]


@pytest.mark.parametrize(("score_s", "num_scores"), [(0.01, 1 + 10), (2, 1), (40, 0)])
def test_a_learner_scores_the_base_and_each_tenth_of_a_short_run_within_its_budget(
    run: Run, monkeypatch: pytest.MonkeyPatch, score_s: float, num_scores: int
) -> None:
    monkeypatch.setitem(globals(), "EVALUATION_S", score_s)
    run.lend_learner()
    run.progress.end_tokens = 2000
    run.follow([None, *[3] * 20], every_s=2)
    assert run.num_scores == num_scores


@pytest.mark.parametrize(("run_s", "num_paid"), [(115, 1), (475, 2), (725, 3), (1475, 6)])
def test_a_learner_begins_with_the_base_and_pays_for_each_score_before_the_next(
    run: Run, run_s: float, num_paid: int
) -> None:
    run.lend_learner()
    curve = run.follow([3] * 50, every_s=run_s / 50).status().curve
    assert len(curve) == run.num_scores == num_paid and run.num_base_scores == 1


def test_the_result_names_the_accuracy_and_counts_its_examples(run: Run) -> None:
    run.node.condition, run.scale = Condition.FINISHED, Scale(accuracy_name="exact match")
    run._score_of = lambda loss: HeldOutScore(loss, 1 - loss / 10, num_examples=50)
    words = run.follow([2]).status().comparison
    assert words.endswith("; exact match: 10.0% before, 80.0% after, on 50 examples")


@pytest.mark.parametrize("is_paused", [False, True], ids=["under way", "waiting"])
def test_a_skip_ends_the_result_after_any_check_and_says_so(run: Run, is_paused: bool) -> None:
    async def scene(evaluator: Evaluator, loop: EvaluationLoop) -> None:
        await asyncio.sleep(2)
        check = asyncio.create_task(loop.check([run.state.anchor]))
        await asyncio.sleep(1)
        assert not evaluator.is_up_to_date and loop.has_check
        loop.skipping.set()
        async with asyncio.timeout(2 if is_paused else EVALUATION_S + 2):
            assert (await check is None) == is_paused
        await asyncio.sleep(1)
        assert evaluator.is_up_to_date

    run.follow([4])
    run.merge(3)
    run.node.condition = Condition.FINISHED
    run.has_learner = True
    run.is_learner_starting = run.is_paused = is_paused
    status = run.play(scene).status()
    assert status.problem.startswith("the evaluation was cut short; the model at 50% of the run")
    assert status.comparison is None
    run.is_learner_starting = run.is_paused = False
    assert run.follow([None]).status().loss == 3, "the next start makes up for it"


def test_a_restart_keeps_the_results_sample_although_saved_examples_tell_no_speed(run: Run) -> None:
    shares = []

    async def scene(evaluator: Evaluator, loop: EvaluationLoop) -> None:
        evaluator.trained_s = evaluator.trained_s or 3600.0
        await asyncio.sleep(EVALUATION_S / 2)
        shares.append(loop._sizes.for_result())

    run.merge(3)
    run.node.condition = Condition.FINISHED
    run.held_out = HeldOutSize(num_standard=1, num_examples=100)
    run.has_learner = True
    run.account.charge(1.0, sample_share=1.0)
    run.play(scene)
    run.account = TimeAccount()
    run.play(scene)
    assert shares == [100, 100]
