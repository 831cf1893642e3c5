"""A short run gets a curve within its budget, and a check of unwitnessed work never waits."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import product
from pathlib import Path
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest
from costly_cases import exhaustive

from p2pdiloco.errors import UserError
from p2pdiloco.learn.paired_losses import ExampleLoss
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import (
    FORWARD_SHARE,
    RESULT_S_MAX,
    TIME_SHARE,
    UNKNOWN_SIZE,
    Costs,
    HeldOutSize,
    TimeAccount,
)
from p2pdiloco.protocol import deadline
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_loop import EvaluationLoop
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_process import (
    NotEnoughMemory,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.held_out_evaluation import (
    EvaluationOptions,
    Findings,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.model_process import (
    EvaluationHangs,
    GaveWay,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import best_path, read_best
from p2pdiloco_daemon.owner.bootstrap_peer.files.curves import CurveWriter
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import (
    EvaluationHistory,
    read_history,
)
from p2pdiloco_daemon.owner.preflight.forecast import WorkForecast
from p2pdiloco_daemon.status.progress_line import losses_of
from p2pdiloco_daemon.status.whole_run import Overview
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from tests.daemon.owner.bootstrap_peer.evaluation.test_evaluator import BASE_LOSS, SAMPLES, Run

STEP_S = 2.0
STEP_TOKENS = 100
STANDARD_SAMPLE_S = 13.0
"""About what SmolLM2-135M takes on one core."""
PART_BIAS = 0.5
"""A part of the sample has a higher loss, so that a comparison across samples would show."""
CHECK_S = 10.0
MODEL = [np.ones(1, np.float32)]


class TrainingRun(Run):
    """A learner that stops its steps while it evaluates. Each step is merged."""

    def __init__(self, directory: Path, curves: CurveWriter) -> None:
        super().__init__(directory, curves)
        self.has_learner = True
        self.standard_sample_s = STANDARD_SAMPLE_S
        self.misjudged_by = 1.0
        """The time that the steps predict for an evaluation, over its true time."""
        self.loss_on_part: Callable[[float], float] = lambda loss: loss + PART_BIAS
        self.account = TimeAccount()
        self.asked: list[EvaluationOptions] = []
        self.costs_before: list[Costs] = []
        """The costs at the start of each evaluation in training."""
        self._learner = asyncio.Lock()
        self.base_at: float | None = None
        self.ended_at = 0.0
        self._random = Random(0)

    @property
    def loss_shares(self) -> list[float]:
        return [wanted.sample_share for wanted in self.asked if wanted.loss]

    def train(self, losses: Sequence[float], num_planned: int = 0, ends: bool = True) -> Evaluator:
        predicted_s = self.misjudged_by * self.standard_sample_s
        self.account = TimeAccount()
        self.account.sample_tokens = round(predicted_s / FORWARD_SHARE / STEP_S * STEP_TOKENS)
        self.node.condition = Condition.FOLLOWING
        merged = self.progress.tokens_merged
        self.progress.end_tokens = merged + STEP_TOKENS * (num_planned or len(losses))
        self._learner = asyncio.Lock()

        async def scene(evaluator: Evaluator, _: EvaluationLoop) -> None:
            for loss in losses:
                await self._step(loss)
            self.ended_at = asyncio.get_running_loop().time()
            async with self._learner:
                self.node.condition = Condition.FINISHED if ends else Condition.FOLLOWING
            if ends:
                # The result scores up to three models, which may be twice as slow as expected.
                await asyncio.sleep(6 * self.held_out.whole_share * self.standard_sample_s + 300)

        return self.play(scene)

    async def _step(self, loss: float) -> None:
        async with self._learner:
            await asyncio.sleep(STEP_S)
        self.account.add_steps(asyncio.get_running_loop().time(), STEP_S, STEP_TOKENS)
        speed = STEP_TOKENS / STEP_S * self._random.uniform(0.5, 1.5)  # examples differ in length
        self.members = [(None, SimpleNamespace(step_s=STEP_S, tokens_per_s=speed))]
        self.merge(loss)

    async def evaluate(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        self.asked.append(wanted)
        if self.node.condition is Condition.FOLLOWING:
            self.costs_before.append(self.costs())
        wants_loss = anchors and wanted.loss
        return Findings(
            merged=await self._evaluate_loss(float(anchors[0][0]), wanted) if wants_loss else None,
            base=await self._evaluate_loss(BASE_LOSS, wanted) if wanted.base else None,
            samples=SAMPLES if wanted.answers else (),
            sample_share=wanted.sample_share,
        )

    async def _evaluate_loss(self, loss: float, wanted: EvaluationOptions) -> HeldOutScore:
        seconds = wanted.sample_share * self.standard_sample_s * self._random.uniform(0.9, 1.1)
        async with self._learner:
            await asyncio.sleep(seconds)
        self.account.charge(seconds, wanted.sample_share)
        self.base_at = self.base_at or self.costs().elapsed_s
        return HeldOutScore(loss if wanted.sample_share == 1 else self.loss_on_part(loss))


@pytest.fixture
def run(tmp_path: Path) -> Iterator[TrainingRun]:
    best_path(tmp_path).parent.mkdir()
    with closing(CurveWriter(tmp_path)) as curves:
        yield TrainingRun(tmp_path, curves)


def falling(num_steps: int) -> list[float]:
    return list(np.linspace(8, 2, num_steps))


def overfitting(num_steps: int) -> list[float]:
    """The loss falls to 2 in the first third of the run, and then rises to 6."""
    return list(np.interp(np.linspace(0, 3, num_steps), [0, 1, 3], [8, 2, 6]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("standard_sample_s", "misjudged_by"),
    [*product([0.5, 5, STANDARD_SAMPLE_S], [0.8, 1, 3]), (15, 1)],
)
@pytest.mark.parametrize("run_s", [120, 300, exhaustive(1800)])
def test_a_run_of_two_minutes_or_more_gets_the_base_early_and_four_points_within_its_budget(
    run: TrainingRun, run_s: float, standard_sample_s: float, misjudged_by: float
) -> None:
    run.standard_sample_s = standard_sample_s
    run.misjudged_by = misjudged_by
    curve = run.train(falling(round(run_s / STEP_S)), ends=False).status().curve
    assert curve[0][0] == 0 and len(curve) >= 1 + 4
    assert curve[-1][0] > 0.7 * run.progress.end_tokens, "it is not spent in the first half"
    assert run.base_at and run.base_at < run_s / 3
    assert all(each.spent_s <= TIME_SHARE * each.elapsed_s for each in run.costs_before)
    costs = run.account.costs(run.ended_at)
    assert costs.spent_s <= 0.05 * costs.elapsed_s


@pytest.mark.parametrize("misjudged_by", [0.5, 1, 3])
def test_the_owner_reads_one_starting_loss(
    run: TrainingRun, misjudged_by: float, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    run.misjudged_by = misjudged_by
    status = run.train(falling(150)).status()
    assert caplog.text.count("the curve starts at") == 1
    assert {each.sample_share for each in run.asked} == {status.curve_sample_share, 1}


@pytest.mark.parametrize(("lead", "num_models"), [(0.002, 1), (0.02, 2)])
def test_a_negligible_lead_on_the_curve_does_not_lengthen_the_end(
    run: TrainingRun, lead: float, num_models: int
) -> None:
    run.train([2.0] * 50 + [2.0 + lead] * 10)
    assert run.loss_shares.count(1) == num_models


def test_a_long_run_has_the_full_sample_and_its_result_reuses_the_base(run: TrainingRun) -> None:
    status = run.train(falling(1800)).status()
    assert {wanted.sample_share for wanted in run.asked} == {1}
    assert sum(wanted.base for wanted in run.asked) == 1
    assert status.comparison == "held-out loss: 9.0000 before training, 2.0000 after"


def test_a_run_without_time_for_a_curve_evaluates_only_its_result(run: TrainingRun) -> None:
    status = run.train(falling(4)).status()
    assert run.loss_shares == [1]
    assert status.curve == ((0, BASE_LOSS), (400, 2)) and status.samples == SAMPLES


def test_the_curve_keeps_to_its_part_of_the_sample_and_the_result_has_all_of_it(
    run: TrainingRun,
) -> None:
    run.train(falling(60))
    num_asked = len(run.asked)
    status = run.follow([None]).status()  # as after a restart
    assert status.curve_sample_share < 1 and len(run.asked) == num_asked
    assert (status.curve[0], status.curve[-1]) == ((0, 9 + PART_BIAS), (6000, 2 + PART_BIAS))
    assert (status.base_loss, status.loss, status.best_loss) == (9, 2, 2)
    assert status.comparison == "held-out loss: 9.0000 before training, 2.0000 after"
    assert status.samples == SAMPLES and not status.earlier_model
    assert run.loss_shares.count(1) == 1, "the best is the final one"


def test_a_short_run_that_overfits_uses_up_its_patience_and_exports_its_best_model(
    run: TrainingRun,
) -> None:
    evaluator = run.train(overfitting(60)[:50], num_planned=60, ends=False)
    assert evaluator.num_evaluations_since_best >= 2
    status = run.train([5.5]).status()
    _, [best] = read_best(run.directory, [1])
    assert best[0] < 3.5 and status.best_loss == best[0]
    assert f"clearly better (held-out loss {best[0]:.4f})," in status.earlier_model
    assert read_history(run.directory).beaten == (0, 51)


def test_a_model_that_is_better_only_on_a_part_of_the_sample_replaces_nothing(
    run: TrainingRun,
) -> None:
    run.loss_on_part = lambda loss: 10 - loss
    status = run.train(falling(60)).status()
    assert not status.earlier_model and read_history(run.directory).beaten is None
    assert read_best(run.directory, [1])[1][0][0] == status.best_loss == 2


def test_a_result_that_lacks_the_standard_sample_says_so(
    run: TrainingRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def evaluate(anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        if wanted.sample_share == 1:
            raise UserError("no memory")
        return await TrainingRun.evaluate(run, anchors, wanted)

    monkeypatch.setattr(run, "evaluate", evaluate)
    evaluator = run.train(overfitting(60))
    status = evaluator.status()
    assert "9.5000 before training, 6.5000 after, on 6% of the sample" in status.comparison
    assert "no memory" in status.comparison_problem
    assert evaluator.is_up_to_date and not status.earlier_model


def test_a_run_that_is_extended_keeps_its_curve(run: TrainingRun) -> None:
    before = run.train(overfitting(60)).status()
    after = run.train([2] * 100, num_planned=5000, ends=False).status()
    assert after.curve_sample_share == before.curve_sample_share
    assert after.curve[: len(before.curve)] == before.curve != after.curve


@pytest.mark.parametrize(("rise", "has_jumped"), [(1.15, False), (1.5, True)])
def test_only_a_larger_rise_counts_as_a_jump_on_a_part_of_the_sample(
    run: TrainingRun, rise: float, has_jumped: bool
) -> None:
    evaluator = run.train([2] * 60, ends=False)
    kept = SimpleNamespace(version=1, loss=(2 + PART_BIAS) / rise)
    evaluator._retention = SimpleNamespace(best=kept)
    assert bool(evaluator.status().jump) == has_jumped


@pytest.mark.parametrize(("num_examples", "has_jumped"), [(4, False), (100, True)])
def test_a_single_mistake_among_few_examples_is_no_jump(
    run: TrainingRun, num_examples: int, has_jumped: bool
) -> None:
    evaluator = run.train([2] * 60, ends=False)
    newest = evaluator._history.newest.model_copy(
        update={"loss": 0.5, "num_examples": num_examples}
    )
    evaluator._history = evaluator._history.model_copy(update={"newest": newest})
    evaluator._retention = SimpleNamespace(best=SimpleNamespace(version=1, loss=0.15))
    assert bool(evaluator.status().jump) == has_jumped


class LongChats(TrainingRun):
    """Has 100 held-out chats, of which two are the standard sample."""

    SIZE = HeldOutSize(2, 100)
    spread = 0.1
    """A loss above 1 is this much higher on half of the chats, and lower on the rest."""

    async def _evaluate_loss(self, loss: float, wanted: EvaluationOptions) -> HeldOutScore:
        await super()._evaluate_loss(loss, wanted)
        self.held_out = self.SIZE
        count = self.SIZE.count(wanted.sample_share)
        spread = self.spread if loss > 1 else 0
        examples = tuple(ExampleLoss(loss + spread * (-1) ** n, 1500) for n in range(count))
        return HeldOutScore(loss, num_examples=count, examples=examples)


@pytest.fixture
def chats(run: TrainingRun) -> LongChats:
    chats = LongChats(run.directory, run.curves)
    chats.held_out = chats.SIZE
    chats.standard_sample_s = 4.0
    return chats


@pytest.mark.parametrize(("run_s", "num_examples"), [(300, 16), (3600, 100)])
def test_long_chats_are_judged_on_as_many_as_the_run_affords(
    chats: LongChats, run_s: int, num_examples: int
) -> None:
    half = round(run_s / STEP_S / 2)
    chats.train([1.0] * half + [1.3] * half)
    status = chats.follow([None]).status()  # as after a restart
    assert status.curve_num_examples < status.num_examples == num_examples
    assert status.comparison.endswith(f"1.3000 after, on {num_examples} examples")
    assert f"(held-out loss 1.0000, on {num_examples} examples)" in status.earlier_model
    assert chats.costs_before[-1].spent_s <= TIME_SHARE * chats.costs_before[-1].elapsed_s


class RememberedChats(LongChats):
    """Each example is evaluated once per model, and most take longer than the curve's."""

    slowdown = 1.0

    def __init__(self, directory: Path, curves: CurveWriter) -> None:
        super().__init__(directory, curves)
        self.held_out = self.SIZE
        self.standard_sample_s = 4.0
        self.known: dict[float, float] = {}
        self.busy_until = 0.0

    async def _evaluate_loss(self, loss: float, wanted: EvaluationOptions) -> HeldOutScore:
        new = max(0.0, wanted.sample_share - self.known.get(loss, 0.0))
        self.known[loss] = self.known.get(loss, 0.0) + new
        if self.node.condition is not Condition.FINISHED:
            return await super()._evaluate_loss(loss, wanted)
        await asyncio.sleep(new * self.standard_sample_s * self.slowdown)
        self.busy_until = asyncio.get_running_loop().time()
        count = self.SIZE.count(wanted.sample_share)
        return HeldOutScore(loss, num_examples=count, examples=(ExampleLoss(loss, 1500),) * count)


@pytest.mark.slow
@pytest.mark.parametrize(("slowdown", "least_examples"), [(1.0, 45), (1.8, 25)])
def test_a_deadline_shrinks_the_result_so_that_an_earlier_best_model_is_found_in_time(
    run: TrainingRun, slowdown: float, least_examples: int
) -> None:
    """The whole sample would take at least 550 s for the three models."""
    chats = RememberedChats(run.directory, run.curves)
    chats.slowdown = slowdown

    def time_left_s() -> float:
        since_end_s = asyncio.get_running_loop().time() - chats.ended_at
        return 360 - since_end_s if chats.ended_at else math.inf

    chats.time_left_s = time_left_s
    chats.train([1.0] * 900 + [1.3] * 900)
    assert chats.busy_until - chats.ended_at <= 360
    status = chats.follow([None]).status()
    assert least_examples <= status.num_examples < 100 and status.earlier_model


def test_a_deadline_leaves_time_for_the_answers_of_all_three_models(run: TrainingRun) -> None:
    chats = RememberedChats(run.directory, run.curves)
    chats.work = replace(WorkForecast.of_loading(0.0).alone, answers_s=20, trained_answers_s=100)

    def time_left_s() -> float:
        since_end_s = asyncio.get_running_loop().time() - chats.ended_at
        return 360 - since_end_s if chats.ended_at else math.inf

    chats.time_left_s = time_left_s
    assert chats.train([1.0] * 900 + [1.3] * 900).status().earlier_model
    assert chats.busy_until - chats.ended_at <= 360 - (20 + 2 * 100)


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [4, 150], ids=["without a curve", "with a curve"])
@pytest.mark.parametrize("deadline_s", [0, 30, 60])
def test_the_final_model_answers_once_however_much_a_deadline_shrinks_the_result(
    run: TrainingRun, num_steps: int, deadline_s: float
) -> None:
    chats = RememberedChats(run.directory, run.curves)

    def time_left_s() -> float:
        since_end_s = asyncio.get_running_loop().time() - chats.ended_at
        return deadline_s - since_end_s if chats.ended_at else math.inf

    chats.time_left_s = time_left_s
    status = chats.train(falling(num_steps)).status()
    assert status.num_examples < 16 and status.samples == SAMPLES
    assert sum(wanted.answers for wanted in chats.asked) == 1


@pytest.mark.parametrize("deadline_s", [100, 150])
def test_the_answers_leave_the_result_its_examples_before_a_near_deadline(
    run: TrainingRun, deadline_s: float
) -> None:
    """The 16 examples take 64 s for both models."""
    chats = RememberedChats(run.directory, run.curves)
    chats.work = replace(WorkForecast.of_loading(0.0).alone, answers_s=45, trained_answers_s=100)

    def time_left_s() -> float:
        since_end_s = asyncio.get_running_loop().time() - chats.ended_at
        return deadline_s - since_end_s if chats.ended_at else math.inf

    chats.time_left_s = time_left_s
    assert chats.train(falling(150)).status().num_examples == 16
    assert chats.busy_until - chats.ended_at <= deadline_s


def test_a_short_run_that_ends_long_before_its_deadline_is_judged_on_more_examples(
    chats: LongChats,
) -> None:
    chats.standard_sample_s = 0.5
    chats.time_left_s = lambda: 3600.0
    assert chats.train(falling(150)).status().num_examples == 100


def test_a_skip_during_the_answers_keeps_the_losses(
    chats: LongChats, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(_: Evaluator, loop: EvaluationLoop) -> None:
        async def evaluate(anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
            if wanted.answers:
                loop.skipping.set()
                await asyncio.Event().wait()
            return await LongChats.evaluate(chats, anchors, wanted)

        monkeypatch.setattr(chats, "evaluate", evaluate)
        await asyncio.sleep(200)

    chats.train(falling(150), ends=False)
    chats.node.condition = Condition.FINISHED
    assert chats.play(scene).status().comparison.endswith("2.0000 after, on 16 examples")


def test_a_peer_whose_first_evaluation_is_the_last_still_uses_enough_examples(
    chats: LongChats,
) -> None:
    chats.held_out = UNKNOWN_SIZE
    assert chats.train([1.0]).status().num_examples == 16


@pytest.mark.parametrize(("spread", "is_counted"), [(0.01, True), (1.0, False)])
def test_a_rise_within_the_noise_uses_up_no_patience(
    chats: LongChats, spread: float, is_counted: bool
) -> None:
    chats.standard_sample_s = 0.1
    chats.spread = spread
    chats.train([*np.linspace(1.0, 0.99, 50), *[1.05] * 100], ends=False)
    assert bool(chats.follow([]).num_evaluations_since_best) == is_counted


def finish(run: TrainingRun, within_s: float) -> Evaluator:
    """Restarts the peer and its learner after the last merge, when the members have gone."""
    run.node.condition = Condition.FINISHED
    run.members = []
    run.account = TimeAccount()
    run.held_out = UNKNOWN_SIZE
    return run.play(lambda *_: asyncio.sleep(within_s))


def test_only_a_complete_result_has_an_earlier_model_exported(chats: LongChats) -> None:
    chats.train([1.0] * 225 + [5.0] * 225, ends=False)
    interrupted = finish(chats, within_s=25)
    assert interrupted.history.newest.tokens == chats.progress.tokens_merged
    assert interrupted.history.sample_share >= 1
    assert read_history(chats.directory).beaten is None
    assert "on 16 examples" in finish(chats, within_s=200).status().earlier_model


def test_a_restart_at_the_end_does_not_shrink_the_result(chats: LongChats) -> None:
    chats.train(falling(1800), ends=False)
    assert finish(chats, within_s=600).status().num_examples == 100


def test_the_tokens_of_a_friend_who_has_left_do_not_lengthen_the_result(chats: LongChats) -> None:
    chats.progress.tokens_merged = 10**7
    assert chats.train(falling(150)).status().num_examples == 16


def test_the_bar_the_page_and_the_summary_end_with_the_same_figures(chats: LongChats) -> None:
    page = chats.train(falling(150)).status()
    assert (page.base_loss, page.loss, page.num_examples) == (9, 2, 16)
    assert page.comparison.endswith("9.0000 before training, 2.0000 after, on 16 examples")
    overview = Overview(evaluation=page)
    status = SimpleNamespace(
        learning=None, overview=overview, run=SimpleNamespace(scored_on="held-out")
    )
    assert list(losses_of(status)) == ["held-out loss 2.000 on 16 examples"]


@pytest.mark.parametrize("leaves_after_s", [0, 1.5], ids=["before the result", "during it"])
def test_a_slow_process_does_not_inherit_the_sample_of_a_fast_learner(
    chats: LongChats, leaves_after_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def evaluate(anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        had_learner = chats.has_learner
        await asyncio.sleep(3)
        if chats.has_learner != had_learner:
            raise GaveWay("the learner has left")
        chats.standard_sample_s = 100.0
        return await LongChats.evaluate(chats, anchors, wanted._replace(is_final=True))

    async def leave(*_: object) -> None:
        await asyncio.sleep(leaves_after_s)
        chats.has_learner = False
        chats.account = TimeAccount()
        await asyncio.sleep(3 * RESULT_S_MAX)

    chats.standard_sample_s = 0.01
    assert chats.train([1.0] * 150 + [5.0] * 150, ends=False).status().curve_num_examples == 100
    monkeypatch.setattr(chats, "evaluate", evaluate)
    chats.node.condition = Condition.FINISHED
    status = chats.play(leave).status()
    assert status.comparison.endswith("5.0000 after, on 16 examples") and status.earlier_model


@pytest.mark.parametrize(("run_s", "on_curve", "on_result"), [(300, 1, 16), (8 * 3600, 29, 100)])
def test_the_wait_for_friends_evaluates_the_base_by_one_standard_sample_at_a_time(
    chats: LongChats, run_s: float, on_curve: int, on_result: int
) -> None:
    idle = WorkForecast.of_loading(0.0).alone
    chats.forecast = replace(idle, steps_s=run_s, standard_sample_s=chats.standard_sample_s)
    chats.progress.awaits_start = True
    chats.progress.end_tokens = 10**6
    chats.members = [(None, SimpleNamespace(step_s=0, is_loaded=True, tokens_per_s=0))]
    chats.standard_sample_s = 0.1  # This learner remembers nothing, so it has to be quick.
    chats.account.charge = lambda *_: None  # That speed must not replace the forecast.
    status = chats.play(lambda *_: asyncio.sleep(200)).status()
    assert (status.base_loss, status.curve_num_examples) == (BASE_LOSS, on_curve)
    assert chats.asked.pop().answers, "the base's answers come last"
    counts = [chats.SIZE.count(each.sample_share) for each in chats.asked]
    assert counts.pop(math.ceil(on_curve / 2)) == on_curve, "it is shown as soon as it is known"
    assert counts == [*range(2, on_result + 1, 2)]


@pytest.mark.parametrize(("run_s", "answers_s"), [(60, 3), (1000, 10), (5000, 45)])
def test_the_answers_get_a_share_of_the_run_even_after_a_restart(
    run: TrainingRun, run_s: float, answers_s: float
) -> None:
    run.train(falling(round(run_s / STEP_S)), ends=False)
    finish(run, within_s=100)
    [wanted] = [each for each in run.asked if each.answers]
    assert wanted.answers_s == pytest.approx(answers_s, rel=0.2)


def test_scores_of_0_6_open() -> None:
    stored = """{"base": [9.0, null, "float32", 4], "curve": [[100, 2.0]], "sample_share": 0.5,
        "newest": {"versions": [1], "digests": ["a"], "tokens": 100, "loss": 2.0}}"""
    scores = EvaluationHistory.model_validate_json(stored)
    assert scores.base == HeldOutScore(9.0, num_examples=4) and scores.newest.examples == ()


def test_a_learner_that_waits_for_the_end_prepares_the_answers_and_the_base(
    run: TrainingRun,
) -> None:
    run.progress.is_drained = True
    run.node.condition = Condition.FINISHING
    run.play(lambda *_: asyncio.sleep(60))
    assert [(each.answers, each.base) for each in run.asked] == [(False, True), (True, False)]


def test_without_a_learner_the_curves_sample_is_chosen_once_the_speed_is_known(
    chats: LongChats,
) -> None:
    chats.has_learner = False

    async def scene(*_: object) -> None:
        for loss in falling(100):
            await chats._step(loss)

    assert chats.play(scene).status().curve_num_examples == 8
    assert chats.asked[0].sample_share == 1


class Children(Run):
    """Counts the evaluations that run."""

    num_running = 0
    error: Exception | None = None

    async def evaluate(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        self.num_running += 1
        try:
            assert self.num_running == 1
            await asyncio.sleep(CHECK_S)
            if self.error:
                raise self.error
            return Findings(
                HeldOutScore(1.0) if anchors else None, HeldOutScore(2.0) if wanted.base else None
            )
        finally:
            self.num_running -= 1


@pytest.fixture
def children(run: TrainingRun) -> Children:
    children = Children(run.directory, run.curves)
    children.members = [(None, SimpleNamespace(step_s=1, tokens_per_s=1))]
    return children


@pytest.mark.parametrize("delay_s", [0.0, 2.5, 99.5])
def test_a_check_waits_only_for_the_evaluation_under_way(
    children: Children, delay_s: float
) -> None:
    async def scene(evaluator: Evaluator, loop: EvaluationLoop) -> None:
        now = asyncio.get_running_loop().time
        await asyncio.sleep(delay_s)
        asked_at = now()
        assert await loop.check(MODEL) == HeldOutScore(1.0)
        assert now() - asked_at <= 2 * CHECK_S
        for _ in range(2):
            await asyncio.sleep(5)
            await loop.check(MODEL)
        assert evaluator.status().base_loss == 2

    children.play(scene)


def checking(outcome: list[object]) -> Callable[[Evaluator, EvaluationLoop], Awaitable[None]]:
    async def scene(_: Evaluator, loop: EvaluationLoop) -> None:
        outcome.extend(await asyncio.gather(loop.check(MODEL), return_exceptions=True))

    return scene


def test_without_room_a_check_gets_no_loss_and_not_twelve_failures(children: Children) -> None:
    children.error = NotEnoughMemory("the model needs 20 GB")
    outcome: list[object] = []
    children.play(checking(outcome))
    assert outcome == [None]


@pytest.mark.parametrize("kind", [NotEnoughMemory, EvaluationHangs])
def test_the_log_says_why_a_check_gets_no_loss(
    children: Children, caplog: pytest.LogCaptureFixture, kind: type[UserError]
) -> None:
    children.error = kind("the cause")
    children.play(checking([]))
    assert "the loss of unwitnessed work cannot be checked: the cause" in caplog.messages


def test_any_other_failure_of_a_check_goes_to_its_caller(children: Children) -> None:
    children.error = UserError("the child has died")
    outcome: list[object] = []
    children.play(checking(outcome))
    assert outcome == [children.error]


def test_a_loop_that_is_cancelled_leaves_no_child(children: Children) -> None:
    async def scene(*_: object) -> None:
        await asyncio.sleep(5)
        assert children.num_running == 1

    children.play(scene)
    assert children.num_running == 0


@pytest.mark.parametrize("waits_for", ["the start", "the end", "nothing"])
@pytest.mark.parametrize("has_learner", [False, True])
def test_only_an_idle_process_prepares_the_result_and_only_until_that_fails(
    run: TrainingRun, waits_for: str, has_learner: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        run.asked.append(wanted)
        raise UserError("no memory")

    monkeypatch.setattr(run, "evaluate", fail)
    run.has_learner = has_learner
    run.progress.awaits_start = waits_for == "the start"
    run.progress.is_drained = waits_for == "the end"
    evaluator = run.play(lambda *_: asyncio.sleep(60))
    expected = [] if waits_for == "nothing" else [EvaluationOptions(base=True)]
    assert run.asked == (expected if has_learner or waits_for == "the end" else [])
    assert evaluator.status().comparison_problem is None


@pytest.mark.parametrize("error", [UserError("no memory"), GaveWay("the node pauses")])
def test_a_preparation_that_has_not_succeeded_saves_the_result_no_time(
    run: TrainingRun, error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        run.asked.append(wanted)
        raise error

    async def scene(_: Evaluator, loop: EvaluationLoop) -> None:
        await asyncio.sleep(10)
        unprepared_s = loop.expected_result_s()
        run.progress.awaits_start = True
        await asyncio.sleep(10)
        assert run.asked
        assert loop.expected_result_s() == pytest.approx(unprepared_s)

    monkeypatch.setattr(run, "evaluate", fail)
    run.work = replace(WorkForecast.of_loading(0.0).alone, standard_sample_s=STANDARD_SAMPLE_S)
    run.time_left_s = lambda: 3600.0
    run.play(scene)


@pytest.mark.parametrize("learner", ["is paused", "has taken an untypical step"])
def test_a_pause_or_a_restart_of_the_owner_does_not_end_a_run_before_its_deadline(
    run: TrainingRun, learner: str
) -> None:
    due_s, now = 3600.0, 2600.0
    tokens = round(now * STEP_TOKENS / STEP_S)
    facts = deadline.Facts(
        planned_end=None,
        end_tokens=None,
        tokens_merged=tokens,
        newest_tokens=tokens,
        tokens_per_s=STEP_TOKENS / STEP_S,
    )
    ends: list[int | None] = []

    async def scene(_: Evaluator, loop: EvaluationLoop) -> None:
        countdown = deadline.Countdown(0.0, due_s, export_s=120.0)
        order = countdown.next_order(replace(facts, result_s=loop.expected_result_s()), now)
        assert isinstance(order, deadline.MoveEnd)
        ends.append(order.tokens)

    run.held_out = HeldOutSize(num_standard=3, num_examples=12)
    run.work = replace(WorkForecast.of_loading(0.0).alone, standard_sample_s=10 * STANDARD_SAMPLE_S)
    run.time_left_s = lambda: due_s - now
    run.train(falling(200), num_planned=1800, ends=False)
    run.play(scene)

    sample_tokens = run.account.sample_tokens
    run.account = TimeAccount()
    run.account.sample_tokens = sample_tokens
    run.has_learner = learner == "has taken an untypical step"
    run.is_learner_starting = not run.has_learner
    run.is_paused = learner == "is paused"
    if run.has_learner:
        run.account.add_steps(0.0, STEP_S, STEP_TOKENS // 10)
    run.play(scene)

    before, after = ends
    assert after == before and (after or 0) > 1.2 * tokens


@pytest.mark.parametrize("skip_after_s", [0.0, CHECK_S / 2])
@pytest.mark.parametrize("is_paused", [False, True])
def test_a_skip_spares_a_check_unless_the_machine_is_paused(
    children: Children, skip_after_s: float, is_paused: bool
) -> None:
    async def scene(_: Evaluator, loop: EvaluationLoop) -> None:
        clock = asyncio.get_running_loop()
        clock.call_later(skip_after_s, loop.skipping.set)
        async with asyncio.timeout(CHECK_S + 1):
            assert await loop.check(MODEL) == (None if is_paused else HeldOutScore(1.0))

    children.is_paused = is_paused
    children.play(scene)


@pytest.mark.parametrize("has_unchecked_work", [False, True])
def test_a_skipped_result_still_compares_unchecked_work_with_the_base_on_a_few_examples(
    run: TrainingRun, has_unchecked_work: bool
) -> None:
    async def scene(evaluator: Evaluator, loop: EvaluationLoop) -> None:
        loop.skipping.set()
        await asyncio.sleep(3 * STANDARD_SAMPLE_S)
        assert evaluator.is_up_to_date

    run.held_out = HeldOutSize(num_standard=8, num_examples=800)
    run.merge(20.0)
    run.progress.has_unchecked_work = has_unchecked_work
    run.node.condition = Condition.FINISHED
    status = run.play(scene).status()
    if has_unchecked_work:
        assert [(each.sample_share, each.answers) for each in run.asked] == [(1, False)]
        assert (status.base_loss, status.loss) == (BASE_LOSS, 20)
    else:
        assert not run.asked
