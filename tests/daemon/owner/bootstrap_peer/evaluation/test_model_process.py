"""The owner's learner evaluates while there is one, and an evaluation process only otherwise."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import numpy as np
import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import UserError
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import HeldOutSize
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation import model_process
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_process import (
    NotEnoughMemory,
    ProcessHung,
    ProcessOptions,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.held_out_evaluation import (
    EvaluationOptions,
    HeldOutEvaluation,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.model_process import (
    IDLE_S,
    EvaluationHangs,
    GaveWay,
    ModelProcess,
    NoLearner,
)
from p2pdiloco_daemon.training.learner.messages import (
    Alive,
    EvaluateIncoming,
    HeldOutScore,
    IncomingEvaluated,
    SampleCounted,
)
from p2pdiloco_daemon.training.learner.supervision.learner import StoppedError
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations

MODEL, BASE = ([np.full(2, loss, np.float32)] for loss in (2, 9))
POINT = EvaluationOptions()
FINAL = EvaluationOptions(answers=True, is_final=True)
LOAD_S = 20.0
EVALUATION_S = 3.0


class Model:
    """Stands for a learner or an evaluation process. A model's value is its loss."""

    def __init__(self, precision: str = "4bit") -> None:
        self.evaluations = LocalEvaluations(100, has_own_data=False)
        self.is_up = True
        self.is_failing = False
        self.loading = None
        self.precision = precision
        self.examples = "[]"
        self.error: Exception | None = None
        self.asked: list[EvaluateIncoming] = []

    async def until_up(self) -> None:
        await asyncio.sleep(LOAD_S)

    async def evaluate_anchors(
        self, anchors: Sequence[Vector], wants_answers: bool, sample_share: float, answers_s: float
    ) -> IncomingEvaluated:
        self.asked.append(EvaluateIncoming(wants_answers, sample_share, answers_s))
        await asyncio.sleep(EVALUATION_S)
        if self.error:
            raise self.error
        loss = float(anchors[0][0])
        reply = IncomingEvaluated(
            loss,
            was_evaluated=True,
            examples=self.examples,
            answers=json.dumps([("?", str(loss), False)]),
            precision=self.precision,
            seconds=EVALUATION_S,
        )
        self.evaluations.charge(self.asked[-1], reply)
        return reply


class Machine:
    """The node's `ModelProcess`, with a learner that it may be given."""

    def __init__(self, directory: Path) -> None:
        self.model = ModelProcess(RunSpec(name="text"), directory, ProcessOptions())
        self.learner = Model()
        self.started_with: list[ProcessOptions] = []
        self.num_running = 0
        self.process_error: Exception | None = None

    @asynccontextmanager
    async def running_process(
        self, _spec: RunSpec, _directory: Path, options: ProcessOptions, account: LocalEvaluations
    ) -> AsyncIterator[Model]:
        process = Model("float32")
        process.evaluations = account
        process.error = self.process_error
        self.started_with.append(options)
        self.num_running += 1
        assert self.num_running == 1
        try:
            yield process
        finally:
            await asyncio.sleep(1)
            self.num_running -= 1


Scene = Callable[[Machine], Awaitable[None]]
Play = Callable[[Scene], None]


@pytest.fixture
def play(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Play:
    machine = Machine(tmp_path)
    monkeypatch.setattr(model_process, "running_evaluation_process", machine.running_process)
    monkeypatch.setattr(HeldOutEvaluation, "_base", lambda _: asyncio.sleep(0, BASE))

    async def main(scene: Scene) -> None:
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(machine.model.run())
            await asyncio.sleep(0)
            await scene(machine)
            await asyncio.sleep(2)
            running.cancel()
        assert not machine.num_running

    return lambda scene: run_virtual(main(scene))


def test_a_node_evaluates_in_its_learner_whenever_it_has_one(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        for num_processes in (1, 2):
            await machine.model.use(NoLearner.NONE)
            assert (await machine.model.evaluate(MODEL, POINT)).merged == HeldOutScore(2)
            await machine.model.use(machine.learner)
            found = await machine.model.evaluate(MODEL, FINAL._replace(base=True))
            assert [found.merged, found.base] == [HeldOutScore(n, None, "4bit") for n in (2, 9)]
            [sample] = found.samples
            assert (sample.before.text, sample.after.text) == ("9.0", "2.0")
            assert len(machine.started_with) == num_processes and not machine.num_running

    play(scene)


@pytest.mark.parametrize("reason", [NoLearner.STARTING, NoLearner.PAUSED])
@pytest.mark.parametrize("after_s", [0, LOAD_S / 2, LOAD_S + 1, 2 * LOAD_S])
def test_a_start_or_a_pause_ends_the_process_and_no_other_begins(
    play: Play, reason: NoLearner, after_s: float
) -> None:
    async def scene(machine: Machine) -> None:
        first = asyncio.create_task(machine.model.evaluate(MODEL, FINAL))
        await asyncio.sleep(after_s)
        await machine.model.use(reason)
        assert not machine.num_running and machine.model.costs() is None
        [outcome] = await asyncio.gather(first, return_exceptions=True)
        assert isinstance(outcome, GaveWay) == (after_s < 2 * LOAD_S)
        num_started = len(machine.started_with)
        await asyncio.wait([asyncio.create_task(machine.model.check(MODEL))], timeout=600)
        assert len(machine.started_with) == num_started and not machine.learner.asked
        assert machine.model.is_paused == (reason is NoLearner.PAUSED)

    play(scene)


def test_the_process_loads_once_for_frequent_evaluations_and_ends_when_idle(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        for _ in range(3):
            await machine.model.evaluate(MODEL, POINT)
            await asyncio.sleep(IDLE_S - 1)
        assert len(machine.started_with) == 1
        assert machine.model.costs().spent_s == 3 * EVALUATION_S
        await asyncio.sleep(5)
        assert not machine.num_running
        machine.model.options = ProcessOptions(threads=2, limit_bytes=10**9)
        await machine.model.evaluate(MODEL, POINT)
        assert machine.started_with[-1] == machine.model.options
        assert machine.model.costs().spent_s == pytest.approx(4 * EVALUATION_S + LOAD_S)

    play(scene)


def test_neither_checks_nor_the_process_use_up_the_budget_of_another(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        assert await machine.model.check(MODEL) == HeldOutScore(2)
        costs = machine.model.costs()
        assert (costs.spent_s, costs.standard_sample_s) == (0, EVALUATION_S)
        await machine.model.evaluate(MODEL, POINT)
        await machine.model.use(machine.learner)
        assert machine.model.costs().spent_s == 0

    play(scene)


def test_the_examples_are_counted_with_those_of_the_base_to_come(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        await machine.model.use(machine.learner)
        evaluating = asyncio.create_task(machine.model.evaluate(MODEL, FINAL._replace(base=True)))
        await asyncio.sleep(1)
        machine.learner.evaluations.take(Alive("EVALUATING", 5, 16), 0.0)
        count = machine.model.count()
        assert (count.done, count.total, count.num_parts) == (5, 16, 2)
        await evaluating
        assert machine.model.count() is None

    play(scene)


def test_the_final_evaluation_reuses_what_is_known_of_the_base(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        await machine.model.use(machine.learner)
        assert (await machine.model.evaluate((), FINAL)).problem is None
        for share in (1.0, 0.1, 0.2):
            await machine.model.evaluate((), EvaluationOptions(base=True, sample_share=share))
        assert len(machine.learner.asked) == 4
        found = await machine.model.evaluate(MODEL, FINAL._replace(base=True))
        assert len(machine.learner.asked) == 6
        [sample] = found.samples
        assert (found.base.loss, sample.before.text, sample.after.text) == (9, "9.0", "2.0")
        machine.learner.precision = "bf16"
        found = await machine.model.evaluate(MODEL, FINAL._replace(base=True))
        assert found.base.precision == found.merged.precision == "bf16"

    play(scene)


def test_only_a_trained_model_may_finish_its_answers_which_come_with_the_general_loss(
    play: Play,
) -> None:
    async def scene(machine: Machine) -> None:
        machine.learner.examples = "[[1.5, 1]]"
        await machine.model.use(machine.learner)
        found = await machine.model.evaluate(MODEL, FINAL._replace(answers_s=7.0, loss=False))
        assert [each.answers_s for each in machine.learner.asked] == [7, 45]
        assert found.merged is None
        assert (found.general.loss, found.general.sample.after.text) == (1.5, "2.0")

    play(scene)


def test_a_learner_tells_its_speed_before_its_first_step_and_the_number_of_examples(
    play: Play,
) -> None:
    async def scene(machine: Machine) -> None:
        await machine.model.use(machine.learner)
        machine.learner.evaluations.take(SampleCounted(100, (2, 20, False)), 0.0)
        found = await machine.model.evaluate(MODEL, EvaluationOptions(sample_share=2.0))
        assert found.sample_share == machine.learner.asked[0].sample_share == 2
        costs = machine.model.costs()
        assert (costs.spent_s, costs.standard_sample_s) == (0, EVALUATION_S / 2)
        assert machine.model.held_out == HeldOutSize(2, 20)
        await machine.model.use(NoLearner.PAUSED)
        assert machine.model.held_out == HeldOutSize(2, 20)

    play(scene)


@pytest.mark.parametrize(("wanted", "num_tries"), [(POINT, 1), (FINAL, 3)])
def test_only_the_final_evaluation_is_tried_again_after_a_death(
    play: Play, wanted: EvaluationOptions, num_tries: int
) -> None:
    async def scene(machine: Machine) -> None:
        machine.learner.error = UserError("the learner died")
        await machine.model.use(machine.learner)
        with pytest.raises(UserError, match="the learner died"):
            await machine.model.evaluate(MODEL, wanted)
        assert len(machine.learner.asked) == num_tries

    play(scene)


def test_the_process_takes_over_the_final_evaluation_from_a_failing_learner(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        machine.learner.is_up = False
        await machine.model.use(machine.learner)
        asyncio.get_running_loop().call_later(60, setattr, machine.learner, "is_failing", True)
        with pytest.raises(GaveWay):
            await machine.model.evaluate(MODEL, FINAL)
        assert (await machine.model.evaluate(MODEL, FINAL)).merged == HeldOutScore(2)

    play(scene)


@pytest.mark.parametrize(
    ("error", "raised", "num_processes"),
    [(ProcessHung("hung"), EvaluationHangs, 2), (NotEnoughMemory("no"), NotEnoughMemory, 3)],
)
def test_nothing_waits_for_a_process_that_cannot_succeed(
    play: Play, error: Exception, raised: type[Exception], num_processes: int
) -> None:
    async def scene(machine: Machine) -> None:
        machine.process_error = error
        for _ in range(3):
            with pytest.raises(raised):
                await machine.model.evaluate(MODEL, FINAL)
        assert len(machine.started_with) == num_processes

    play(scene)


@pytest.mark.parametrize("anchors", [MODEL, []], ids=["model", "base"])
def test_a_learner_that_is_asked_to_stop_has_not_failed(play: Play, anchors: list[Vector]) -> None:
    async def scene(machine: Machine) -> None:
        machine.learner.error = StoppedError()
        await machine.model.use(machine.learner)
        with pytest.raises(GaveWay):
            await machine.model.evaluate(anchors, EvaluationOptions(base=True))

    play(scene)
