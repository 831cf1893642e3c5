"""The owner's learner scores while its node runs, and the bootstrap peer's child only otherwise."""

import asyncio
import json
import socket
import stat
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace as Stub
from unittest.mock import AsyncMock

import numpy as np
import pytest
from polling import until

from p2pdiloco.limits.decision import PauseState
from p2pdiloco.limits.settings import Limits
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import (
    HeldOutSize,
)
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import sockets_of
from p2pdiloco_daemon.limits.files import NEW_RECORD, save_record
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation import evaluation_child, own_learner
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_child import (
    EvaluationOptions,
    Findings,
    GaveWay,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.own_learner import OwnLearner, Presence
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.node_directory import SCORES_SOCKET
from p2pdiloco_daemon.training.learner.messages import (
    Alive,
    HeldOutScore,
    IncomingScored,
)
from p2pdiloco_daemon.training.learner.supervision import lending
from p2pdiloco_daemon.training.learner.supervision.learner import StoppedError
from p2pdiloco_daemon.training.learner.supervision.lending import (
    AMOUNT,
    Lender,
    Request,
)
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations

pytestmark = pytest.mark.loopback

MODEL, BASE = ([np.zeros(3, np.float32), np.full(2, loss, np.float32)] for loss in (2, 9))
FINAL = EvaluationOptions(answers=True, is_final=True)
TEXT_RUN = RunSpec(name="text")
BY_CHILD = Findings(HeldOutScore(1.0))


class Machine:
    """A real socket between stand-ins for learner and child. A model's last value is its loss."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.own = directory, OwnLearner(TEXT_RUN, directory, directory, threads=1)
        self.concluded, self.may_end = asyncio.Event(), asyncio.Event()
        self.may_end.set()
        self.num_children = self.num_asked = 0
        self.precision = "4bit"
        self.examples = "[]"
        self.answers_s = 0.0
        self.sample_shares: list[float] = []

    async def child(self, *_: object) -> Findings:
        self.num_children += 1
        await self.may_end.wait()
        return BY_CHILD

    async def learner(
        self, anchors: Sequence[Vector], wants_answers: bool, sample_share: float, answers_s: float
    ) -> IncomingScored:
        self.sample_shares.append(sample_share)
        self.answers_s = answers_s
        self.num_asked += 1
        await self.may_end.wait()
        loss = float(anchors[1][-1])
        answers = json.dumps([("?", str(loss), False)]) if wants_answers else ""
        return IncomingScored(
            loss,
            True,
            examples=self.examples,
            answers=answers,
            precision=self.precision,
            seconds=3.0,
        )

    @asynccontextmanager
    async def node(self, is_up: bool = True) -> AsyncIterator[Lender]:
        async with lending.lending(self.directory) as lender:
            lender.learner = Stub(
                is_up=is_up,
                is_failing=False,
                evaluations=LocalEvaluations(100, has_own_data=False),
                sizes=(3, 2),
                evaluate_anchors=self.learner,
            )
            wanted = Presence.READY if is_up else Presence.EXPECTED
            await until(lambda: lender.callers and self.own.presence is wanted)
            yield lender


Scene = Callable[[Machine], Awaitable[None]]
Play = Callable[[Scene], None]


@pytest.fixture
def play(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Play:
    machine = Machine(tmp_path)
    for name in ("BEAT_S", "POLL_S", "RETURN_S"):
        monkeypatch.setattr(own_learner, name, 0.01)
    monkeypatch.setattr(lending, "BEAT_S", 0.01)
    monkeypatch.setattr(evaluation_child, "evaluate", machine.child)
    monkeypatch.setattr(evaluation_child, "base_anchors", lambda *_: BASE)

    async def main(scene: Scene) -> None:
        watching = asyncio.create_task(machine.own.watch(machine.concluded, is_expected=False))
        await asyncio.sleep(0)
        await until(lambda: machine.own.uses_child)
        await scene(machine)
        watching.cancel()

    return lambda scene: asyncio.run(main(scene))


def test_who_scores_is_decided_anew_each_time(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        for num_children in (1, 2):
            assert await machine.own.evaluate(MODEL, EvaluationOptions()) == BY_CHILD
            async with machine.node():
                found = await machine.own.evaluate(
                    MODEL, EvaluationOptions(base=True, answers=True)
                )
            assert [found.merged, found.base] == [
                HeldOutScore(loss, None, "4bit") for loss in (2, 9)
            ]
            [sample] = found.samples
            assert (sample.before.text, sample.after.text) == ("9.0", "2.0")
            assert machine.num_children == num_children
            await until(lambda: machine.own.presence is Presence.ABSENT)

    play(scene)


def test_the_child_gives_way_to_a_node_that_starts_and_the_next_score_waits_for_it(
    play: Play,
) -> None:
    async def scene(machine: Machine) -> None:
        machine.may_end.clear()
        last = asyncio.create_task(machine.own.evaluate(MODEL, FINAL))
        await until(lambda: machine.num_children)
        async with machine.node(is_up=False) as lender:
            with pytest.raises(GaveWay):
                await last
            last = asyncio.create_task(machine.own.evaluate(MODEL, FINAL))
            await asyncio.wait((last,), timeout=0.2)
            assert not (last.done() or machine.num_asked)
            lender.learner.is_up = True
            await until(lambda: machine.num_asked)
            machine.may_end.set()
            assert (await last).merged.loss == 2 and machine.num_children == 1

    play(scene)


def test_a_pause_ends_the_child_and_no_other_starts_until_it_is_over(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        own = OwnLearner(TEXT_RUN, machine.directory, machine.directory, threads=1)
        watching = asyncio.create_task(own.watch(machine.concluded, False))
        await asyncio.sleep(0)
        await until(lambda: own.uses_child)
        machine.may_end.clear()
        score = asyncio.create_task(own.evaluate(MODEL, FINAL))
        await until(lambda: machine.num_children)
        with lock_directory(machine.directory):
            save_record(machine.directory, replace(NEW_RECORD, standing=PauseState(is_paused=True)))
            with pytest.raises(GaveWay):
                await score
            assert own.presence is Presence.PAUSED
            assert not own.uses_child
            assert await own.learner_costs() is None
            save_record(machine.directory, NEW_RECORD)
            await until(lambda: own.uses_child)
        watching.cancel()

    play(scene)


def test_the_child_keeps_to_the_nodes_limits(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(machine: Machine) -> None:
        machine.own._threads = 8
        save_record(
            machine.directory, replace(NEW_RECORD, limits=Limits(threads=2, memory_bytes=10**9))
        )
        await until(lambda: machine.own._probe.limits.threads)
        await machine.own.evaluate(MODEL, FINAL)
        assert child.call_args.args[4:7] == (2, "auto", 10**9)

    child = AsyncMock(return_value=BY_CHILD)
    monkeypatch.setattr(evaluation_child, "evaluate", child)
    play(scene)


def test_the_learners_examples_are_counted_with_those_of_the_base_to_come(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        work = machine.own.work
        async with machine.node() as lender:
            machine.may_end.clear()
            lender.learner.evaluations.take(Alive("SCORING", 5, 16), 0.0)
            evaluating = asyncio.create_task(machine.own.evaluate(MODEL, FINAL._replace(base=True)))
            await until(lambda: str(work.meter).startswith("5 of 32 examples"))
            machine.may_end.set()
            await evaluating
            assert work.meter is None

    play(scene)


def test_the_final_evaluation_reuses_what_is_known_of_the_base(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        async with machine.node():
            for wanted in (EvaluationOptions(answers=True), EvaluationOptions(base=True)):
                assert (await machine.own.evaluate((), wanted)).problem is None
            assert machine.num_asked == 2
            found = await machine.own.evaluate(MODEL, FINAL._replace(base=True))
            assert machine.num_asked == 4
            [sample] = found.samples
            assert (found.base.loss, sample.before.text, sample.after.text) == (9, "9.0", "2.0")
            machine.precision = "bf16"
            found = await machine.own.evaluate(MODEL, FINAL._replace(base=True))
            assert found.base.precision == found.merged.precision == "bf16"

    play(scene)


def test_the_curve_does_not_displace_the_base_of_the_result(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        async with machine.node():
            for share in (1.0, 0.1, 0.2, 0.3, 0.4):
                await machine.own.evaluate((), EvaluationOptions(base=True, sample_share=share))
            found = await machine.own.evaluate(MODEL, EvaluationOptions(base=True))
            assert found.base.loss == 9 and machine.num_asked == 6

    play(scene)


def test_the_learner_gets_the_time_for_answers(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        async with machine.node():
            await machine.own.evaluate((), FINAL._replace(answers_s=7.0))
            assert machine.answers_s == 7
            with pytest.raises(ConnectionError, match="positive and finite"):
                await machine.own._ask(Request.ANSWERS + AMOUNT.pack(float("nan")), MODEL)

    play(scene)


def test_a_trained_model_may_finish_its_answers_which_come_with_the_general_loss(
    play: Play,
) -> None:
    async def scene(machine: Machine) -> None:
        machine.examples = "[[1.5, 1]]"
        async with machine.node():
            found = await machine.own.evaluate(MODEL, FINAL._replace(answers_s=7.0, loss=False))
        assert machine.answers_s == 45 and found.merged is None
        assert (found.general.loss, found.general.sample.after.text) == (1.5, "2.0")

    play(scene)


def test_the_node_tells_its_costs_and_evaluates_the_part_that_is_asked_for(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        async with machine.node() as lender:
            lender.learner.evaluations.account.charge(3.0, sample_share=0.25)
            costs = await machine.own.learner_costs()
            assert (costs.spent_s, costs.standard_sample_s) == (3, 12) and not costs.affords(0.25)
            found = await machine.own.evaluate(
                MODEL, EvaluationOptions(base=True, sample_share=0.25)
            )
            assert found.sample_share == 0.25 and machine.sample_shares == [0.25, 0.25]
            assert not machine.own.check_interval_s(), "a check takes longer than a part does"
            assert (
                await machine.own.evaluate(MODEL, EvaluationOptions(is_urgent=True))
            ).merged.loss == 2
            assert machine.own.check_interval_s() == pytest.approx(150)
        await until(lambda: machine.own.presence is Presence.ABSENT)
        assert machine.own.uses_child and not machine.own.check_interval_s()

    play(scene)


def test_one_evaluation_gives_the_speed_of_a_learner_without_steps(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        async with machine.node():
            await machine.own.evaluate(MODEL, EvaluationOptions(sample_share=2.0))
            assert (await machine.own.learner_costs()).standard_sample_s == 1.5

    play(scene)


def test_the_node_tells_the_examples_losses_and_their_number(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        machine.examples = "[[2.0, 7]]"
        async with machine.node() as lender:
            lender.learner.evaluations.held_out = HeldOutSize(2, 20)
            found = await machine.own.evaluate(MODEL, EvaluationOptions(sample_share=8.0))
            assert found.merged.examples == ((2.0, 7),) and machine.sample_shares == [8]
            await machine.own.learner_costs()
            assert machine.own.held_out == HeldOutSize(2, 20)

    play(scene)


def test_a_child_evaluates_beside_a_node_of_another_version(
    play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(machine: Machine) -> None:
        async with lending.lending(machine.directory):
            await until(lambda: machine.own.presence is Presence.OTHER_VERSION)
            assert await machine.own.evaluate(MODEL, FINAL) == BY_CHILD

    monkeypatch.setattr(own_learner, "runs_other_version", lambda _: True)
    play(scene)


def test_a_node_that_ends_during_a_score_fails_it_with_the_reason(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        machine.may_end.clear()
        async with machine.node():
            score = asyncio.create_task(machine.own.evaluate(MODEL, EvaluationOptions()))
            await until(lambda: machine.num_asked)
        with pytest.raises(ConnectionError, match="node ended during the evaluation"):
            await score

    play(scene)


def test_a_node_is_held_until_the_bootstrap_peer_has_concluded(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        async with machine.node() as lender:
            assert (await asyncio.wait(lender.callers, timeout=0.1))[1]
            machine.concluded.set()
            await until(lambda: not lender.callers)

    play(scene)


def test_the_socket_is_private_and_outlives_wrong_requests(play: Play) -> None:
    async def scene(machine: Machine) -> None:
        async with machine.node():
            [path] = sockets_of(machine.directory / SCORES_SOCKET)
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            for words in (b"", b"e", b"GET / HTTP/1.1\r\n\r\n"):
                with socket.socket(socket.AF_UNIX) as caller:
                    caller.connect(str(path))
                    caller.sendall(words)
            for part in (b"", AMOUNT.pack(0.0), AMOUNT.pack(float("nan"))):
                with pytest.raises(ConnectionError, match="on this machine"):
                    await machine.own._ask(Request.EVALUATE + part, MODEL)
            with pytest.raises(ConnectionError, match="on this machine"):
                await machine.own.evaluate(MODEL[:1], EvaluationOptions())
            assert (await machine.own.evaluate(MODEL, EvaluationOptions())).merged.loss == 2

    play(scene)


@pytest.mark.parametrize("what", ["learner", "node"])
def test_the_child_takes_over_the_final_score_from_what_hangs(play: Play, what: str) -> None:
    async def scene(machine: Machine) -> None:
        async def hang(*_: object) -> None:
            lender.learner.is_failing = True
            if what == "node":
                lender._health = lambda: b""
            await asyncio.Event().wait()

        async with machine.node() as lender:
            lender.learner.evaluate_anchors = hang
            with pytest.raises(GaveWay):
                await machine.own.evaluate(MODEL, FINAL)
            assert await machine.own.evaluate(MODEL, FINAL) == BY_CHILD

    play(scene)


def test_nothing_waits_for_a_third_hung_child(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(*arguments: object) -> None:
        calls.append(arguments)
        raise evaluation_child.EvaluationHangs("hung")

    async def scene(machine: Machine) -> None:
        for _ in range(3):
            with pytest.raises(evaluation_child.EvaluationHangs, match="hung twice"):
                await machine.own.evaluate(MODEL, FINAL)

    calls: list[object] = []
    monkeypatch.setattr(evaluation_child, "evaluate", hang)
    play(scene)
    assert len(calls) == 2


@pytest.mark.parametrize("anchors", [MODEL, []], ids=["model", "base"])
def test_a_node_that_is_asked_to_stop_has_not_failed(play: Play, anchors: list[Vector]) -> None:
    async def scene(machine: Machine) -> None:
        async with machine.node() as lender:
            lender.learner.evaluate_anchors = AsyncMock(side_effect=StoppedError())
            with pytest.raises(GaveWay, match="pauses or leaves"):
                await machine.own.evaluate(anchors, EvaluationOptions(base=True))

    play(scene)


def test_a_call_that_is_cancelled_while_it_connects_closes_its_socket(
    play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    sockets: list[socket.socket] = []
    may_go_on = threading.Event()

    def send_slowly(node: socket.socket, *_: object) -> None:
        sockets.append(node)
        may_go_on.wait(30)

    async def scene(machine: Machine) -> None:
        async with machine.node():
            with monkeypatch.context() as patch:
                patch.setattr(socket, "send_fds", send_slowly)
                call = asyncio.create_task(machine.own.learner_costs())
                await until(lambda: sockets)
            call.cancel()
            await asyncio.wait([call])
            may_go_on.set()
            assert sockets[0].fileno() == -1

    play(scene)
