"""The worker's loop with a small engine, a socket pair and no process."""

import contextlib
import itertools
import json
import os
import socket
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import get_args
from unittest.mock import Mock

import pytest
import torch
from cases import exhaustive
from rollout_builders import POSITIONS, VOCABULARY, small_model

from p2pdiloco.optim.fragments import Fragment, plan_fragments
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco_daemon.system.processes.channel import MESSAGE_BYTES_MAX, MessageReader, pack
from p2pdiloco_daemon.system.processes.shared_memory import (
    SharedTensors,
    memory_bytes,
    open_memory_file,
)
from p2pdiloco_daemon.training.learner.child.shared_device import SharedDevice
from p2pdiloco_daemon.training.memory.worker_needs import WorkerPlan
from p2pdiloco_daemon.training.rl.worker.answers import Answers
from p2pdiloco_daemon.training.rl.worker.detokenizer import Detokenizer, OpenCompletion, Prompt
from p2pdiloco_daemon.training.rl.worker.loop import (
    NO_VERSION,
    RECALIBRATION_S,
    RolloutLoop,
    WorkerSocket,
)
from p2pdiloco_daemon.training.rl.worker.messages import (
    Cancel,
    Command,
    EngineLoad,
    Finished,
    Installed,
    InstallWeights,
    Message,
    Noted,
    Progressed,
    RequestRefused,
    Speeds,
    Stop,
    Submit,
)

TRAINED_LENGTH = 64


class LetterTokenizer:
    """Token i is the i-th character from "!" on."""

    vocabulary_size = VOCABULARY

    def encode(self, text: bytes) -> list[int]:
        return [byte - 33 for byte in text]

    def decode(self, tokens: Sequence[int]) -> str:
        return "".join(chr(33 + token) for token in tokens)


class Stage:
    """A worker with the daemon's end of its socket; its model is of random weights."""

    def __init__(self, **limits: int) -> None:
        model = small_model(seed=1)
        shapes = {name: tuple(p.shape) for name, p in model.named_parameters()}
        self.fragments: tuple[Fragment, ...] = plan_fragments(shapes, 2, ())
        self._values = {name: p.detach().numpy() for name, p in model.named_parameters()}
        sizes = [fragment.size for fragment in self.fragments]
        memory_fd = open_memory_file(memory_bytes(sizes))
        self.memory = SharedTensors(memory_fd, sizes)
        os.close(memory_fd)
        self.engine: Engine = Engine(
            small_model(), Limits(**limits), _ticking(), version=NO_VERSION
        )
        self.device = SharedDevice()
        self._ours, self._theirs = socket.socketpair()
        self._loop = RolloutLoop(
            WorkerSocket(self._theirs),
            self.memory,
            self.fragments,
            self.engine,
            Detokenizer(LetterTokenizer()),
            TRAINED_LENGTH,
            device=self.device,
            plan=WorkerPlan(
                precision="float32",
                cache_bytes=Limits(**limits).cache_bytes,
                learning_cache_bytes=2 * TRAINED_LENGTH * self.engine.cache.rows.slot_bytes,
                evaluating_cache_bytes=0,
                held_out_cache_bytes=0,
                total_bytes=0,
            ),
        )

    def weights(self, version: int = 7) -> InstallWeights:
        for fragment, vector in zip(self.fragments, self.memory.incoming, strict=True):
            for slot in fragment.slots:
                vector[slot.span] = self._values[slot.name].ravel()
        return InstallWeights(version)

    def close(self) -> None:
        self._ours.close()
        self._theirs.close()

    def send(self, *commands: Command) -> None:
        self._ours.sendall(b"".join(pack(command) for command in commands))

    def turn(self) -> None:
        self._loop.iterate()

    def run(self) -> None:
        self._loop.run()

    def play(self, *commands: Command) -> list[Message]:
        """What the worker answers to these, until it has nothing left to do."""
        messages = self.told(*commands)
        return [message for message in messages if not isinstance(message, EngineLoad | Speeds)]

    def told(self, *commands: Command) -> list[Message]:
        """Besides, what it reports of itself."""
        self.send(*commands)
        self._loop.iterate()
        while self.engine.has_work:
            self._loop.iterate()
        reader: MessageReader[Message] = MessageReader(get_args(Message))
        self._ours.setblocking(False)
        messages: list[Message] = []
        with contextlib.suppress(BlockingIOError):
            while data := self._ours.recv(1 << 16):
                messages += reader.feed(data)
        self._ours.setblocking(True)
        return messages


def _ticking() -> Callable[[], float]:
    """A clock by which everything takes a millisecond."""
    ticks = itertools.count()
    return lambda: next(ticks) / 1000


def submit(number: int = 1, prompt: str = "ABC", **changes: object) -> Submit:
    asked = Submit(
        id=number,
        prompt=prompt,
        prompt_tokens=b"",
        trajectory="",
        num_tokens_max=12,
        seed=5,
        temperature=1.0,
        top_k=0,
        top_p=1.0,
        stops="[]",
    )
    return replace(asked, **changes)  # type: ignore[arg-type]


def text_of(messages: list[Message]) -> str:
    return "".join(message.text for message in messages if isinstance(message, Progressed))


@pytest.fixture
def stage(request: pytest.FixtureRequest) -> Iterator[Stage]:
    """With limits of the engine as the test's parameter."""
    with contextlib.closing(Stage(**getattr(request, "param", {}))) as opened:
        yield opened


def test_without_weights_requests_are_refused_for_now(stage: Stage) -> None:
    [refused] = stage.play(submit())
    assert isinstance(refused, RequestRefused) and refused.is_busy
    assert "no weights yet" in refused.reason


def test_an_answer_comes_in_parts_with_tokens_logprobs_and_versions(stage: Stage) -> None:
    installed, *parts, finished = stage.play(stage.weights(), submit())
    assert isinstance(installed, Installed) and installed.version == 7
    assert finished == Finished(1, "length", prompt_tokens=3)
    tokens: list[int] = []
    for part in parts:
        assert isinstance(part, Progressed)
        tokens += array("i", part.tokens)
        assert len(array("f", part.logprobs)) == len(array("q", part.versions))
        assert set(array("q", part.versions)) == {7}
    assert len(tokens) == 12
    assert text_of(parts) == LetterTokenizer().decode(tokens)


def test_a_prompt_of_tokens_is_the_same_as_its_text(stage: Stage) -> None:
    tokens = array("i", LetterTokenizer().encode(b"ABC")).tobytes()
    by_text = stage.play(stage.weights(), submit())
    by_tokens = stage.play(submit(2, prompt="", prompt_tokens=tokens))
    assert text_of(by_text) == text_of(by_tokens) != ""


def test_a_stop_ends_the_answer_and_is_not_part_of_it(stage: Stage) -> None:
    whole = text_of(stage.play(stage.weights(), submit()))
    stop = whole[6:8]
    *parts, finished = stage.play(submit(2, stops=json.dumps([stop])))
    assert finished == Finished(2, "stop", prompt_tokens=3)
    assert text_of(parts) == whole[: whole.index(stop)]
    assert not stage.engine.has_work


def test_what_can_never_run_is_refused_for_good(stage: Stage) -> None:
    stage.play(stage.weights())
    bad = [submit(num_tokens_max=600), submit(prompt="", prompt_tokens=b"\xff\xff\xff\x7f")]
    for asked, reason in zip(
        bad, ("is 512 tokens on this node; the prompt has 3", "one of the 61"), strict=True
    ):
        [refused] = stage.play(asked)
        assert isinstance(refused, RequestRefused) and not refused.is_busy
        assert reason in refused.reason


def test_a_request_may_be_longer_than_the_examples_of_training(stage: Stage) -> None:
    *_, finished = stage.play(stage.weights(), submit(prompt="A" * (POSITIONS - 12)))
    assert finished == Finished(1, "length", prompt_tokens=POSITIONS - 12)


@pytest.mark.parametrize("stage", [{"cache_bytes": 150 * 384}], indirect=True)
def test_a_small_cache_shortens_the_context_for_limits_that_are_fitted_too(stage: Stage) -> None:
    stage.play(stage.weights())
    [refused] = stage.play(submit(prompt="A" * 120))
    assert isinstance(refused, RequestRefused) and "is 128 tokens" in refused.reason
    assert len(text_of(stage.play(submit(2, prompt="A" * 120, fits=True)))) == 8


@pytest.mark.exhaustive
def test_an_answer_whose_schema_fails_on_the_way_is_refused(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    constraint = Mock(failure="", allowed=lambda _: torch.ones(VOCABULARY, dtype=torch.bool))
    monkeypatch.setattr(Answers, "_constraint", lambda *_: constraint)
    stage.play(stage.weights())
    stage.send(submit(schema="{}"))
    stage.turn()
    constraint.failure = "it is too costly"
    first, last = stage.play()
    assert isinstance(first, Progressed)
    assert last == RequestRefused(1, "it is too costly", is_busy=False)
    constraint.release.assert_called_once()


def test_a_request_is_no_longer_than_the_turns_of_an_rl_run(stage: Stage) -> None:
    told: list[Message] = []
    detokenizer = Detokenizer(LetterTokenizer())
    answers = Answers(stage.engine, detokenizer, told.append, TRAINED_LENGTH, has_turns=True)
    answers.submit(submit(1, num_tokens_max=POSITIONS, fits=True))
    answers.submit(submit(2, prompt="A" * TRAINED_LENGTH))
    [fitted], [refused] = stage.engine.scheduler.waiting, told
    assert fitted.request.length_max == TRAINED_LENGTH
    assert isinstance(refused, RequestRefused) and f"is {TRAINED_LENGTH} tokens" in refused.reason


@pytest.mark.parametrize("stage", [{"cache_bytes": POSITIONS * 384}], indirect=True)
def test_a_request_without_a_limit_does_not_keep_short_ones_waiting(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pdiloco_daemon.training.rl.worker.answers.SLICE_TOKENS", 32)
    stage.play(stage.weights())
    stage.send(submit(1, "X", num_tokens_max=1 << 20, fits=True), submit(2), submit(3, "DEF"))
    stage.turn()
    assert (stage.engine.num_running, stage.engine.num_waiting) == (3, 0)


@pytest.mark.parametrize(
    "changes",
    [{}, exhaustive({"echoes": True}), exhaustive({"spells_tokens": True})],
    ids=["text", "echo", "tokens"],
)
def test_an_answer_that_is_too_large_to_send_ends_only_its_request(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, changes: dict[str, bool]
) -> None:
    stage.play(stage.weights())
    with monkeypatch.context() as patch:
        patch.setattr(LetterTokenizer, "decode", lambda *_: "a" * MESSAGE_BYTES_MAX)
        *_, refused = stage.play(submit(prompt="AB", **changes))
    assert isinstance(refused, RequestRefused) and "too large" in refused.reason
    assert stage.play(submit(2))[-1] == Finished(2, "length", prompt_tokens=3)


def test_a_refusal_that_quotes_a_large_request_is_cut_short(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage.play(stage.weights())
    monkeypatch.setattr(Detokenizer, "prompt", Mock(side_effect=ValueError("é" * (1 << 20))))
    [refused] = stage.play(submit())
    assert isinstance(refused, RequestRefused) and refused.reason.startswith("éé")


def test_a_new_policy_takes_over_in_mid_answer(stage: Stage) -> None:
    stage.play(stage.weights())
    stage.send(submit())
    for _ in range(4):
        stage.turn()
    versions: list[int] = []
    for message in stage.play(stage.weights(version=8)):
        if isinstance(message, Progressed):
            versions += array("q", message.versions)
    assert versions == [7] * 4 + [8] * 8


def test_the_cache_that_is_reported_is_what_running_requests_leave_for_prefixes(
    stage: Stage,
) -> None:
    idle = speeds_with_a_policy(stage.told(stage.weights()))
    assert idle.cache_tokens == stage.engine.cache_tokens
    stage.send(submit())
    for _ in range(4):
        stage.turn()
    left = stage.engine.prefix_tokens
    assert left < idle.cache_tokens
    assert speeds_with_a_policy(stage.told(stage.weights(version=8))).cache_tokens == left


def speeds_with_a_policy(messages: list[Message]) -> Speeds:
    """Those that were told when it was installed."""
    [place] = [i for i, message in enumerate(messages) if isinstance(message, Installed)]
    speeds = messages[place - 1]
    assert isinstance(speeds, Speeds)
    return speeds


def test_the_cache_gives_way_before_the_learner_steps_and_no_answer_changes(stage: Stage) -> None:
    def texts_and_rows(messages: list[Message]) -> tuple[list[str], list[int]]:
        parts = [each for each in messages if isinstance(each, Progressed)]
        texts = ["".join(each.text for each in parts if each.id == n) for n in range(8)]
        return texts, [each.num_rows for each in messages if isinstance(each, Speeds)]

    requests = [submit(number, seed=number) for number in range(8)]
    stage.play(stage.weights())
    undisturbed, _ = texts_and_rows(stage.told(*requests))
    with stage.device.following_learner(stage._loop._divide_memory):
        stage.send(*requests)
        for _ in range(4):
            stage.turn()
        assert stage.engine.num_running == 8
        stage.device.set_learning(True)
        assert stage.engine.cache.num_slots <= 2 * TRAINED_LENGTH
        texts, rows = texts_and_rows(stage.told())
        assert texts == undisturbed and rows[-1] == 2
        stage.device.set_learning(False)
        assert texts_and_rows(stage.told(submit()))[1][-1] == Limits().num_rows_max


@pytest.mark.parametrize("stage", [{"num_waiting_max": 2}], indirect=True)
def test_a_full_queue_refuses_for_now(stage: Stage) -> None:
    stage.play(stage.weights())
    told = stage.play(submit(1), submit(2), submit(3))
    [refused] = [message for message in told if isinstance(message, RequestRefused)]
    assert refused.id == 3 and refused.is_busy
    assert sum(isinstance(message, Finished) for message in told) == 2


def test_a_cancelled_request_says_nothing_more(stage: Stage) -> None:
    stage.play(stage.weights())
    assert stage.play(submit(), Cancel(1)) == []
    assert not stage.engine.scheduler.running


def test_stop_ends_the_loop(stage: Stage) -> None:
    stage.send(Stop())
    stage.run()


@pytest.mark.parametrize(
    ("pieces", "stops", "shown"),
    [
        (["ab", "cd"], [], ["ab", "cd"]),
        (["ab", "cd"], ["bx"], ["a", "bcd"]),
        (["ab", "cd"], ["bc"], ["a", ""]),
        (["a\ufffd"], [], ["a\ufffd"]),
    ],
)
def test_text_is_shown_once_no_stop_can_take_it_back(
    pieces: list[str], stops: list[str], shown: list[str]
) -> None:
    answer = OpenCompletion(
        Detokenizer(PlainTokenizer()), Submit(stops=json.dumps(stops)), Prompt([1])
    )
    told = [
        answer.extend([ord(c) for c in piece], is_last=index == len(pieces) - 1)[1]
        for index, piece in enumerate(pieces)
    ]
    assert told == shown


class PlainTokenizer(LetterTokenizer):
    def decode(self, tokens: Sequence[int]) -> str:
        return "".join(map(chr, tokens))


def test_a_step_that_runs_out_of_memory_is_repeated_with_less(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def tokens(messages: list[Message]) -> bytes:
        return b"".join(each.tokens for each in messages if isinstance(each, Progressed))

    def run(works: Sequence[object]) -> object:
        if next(steps) == 3:
            raise MemoryError
        return usual(works)

    stage.play(stage.weights())
    wanted, usual, steps = tokens(stage.play(submit())), stage.engine.run, itertools.count()
    monkeypatch.setattr(stage.engine, "run", run)
    messages = stage.play(submit(2))
    assert tokens(messages) == wanted
    assert Noted("the rollout worker ran out of memory, and now uses less") in messages


def test_the_calibration_does_not_count_as_the_time_of_an_install(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    spent_s: list[float] = []
    calibrate = stage.engine.calibrate
    monkeypatch.setattr(stage._loop, "_clock", lambda: sum(spent_s, 0.0))
    monkeypatch.setattr(stage.engine, "calibrate", lambda: (calibrate(), spent_s.append(30.0)))
    assert stage.play(stage.weights()) == [Installed(7, 0.0)] and spent_s


class Machine:
    """The clocks of an RL run's worker, on a machine whose speed and load can change."""

    def __init__(self, stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
        self.tick_s = 0.001
        self.core_share = 1.0
        self.wall_s = 0.0
        self._cpu_s = 0.0
        monkeypatch.setattr(f"{WorkerSocket.__module__}.IDLE_S", 0.0)
        monkeypatch.setattr(stage.engine, "_clock", self._tick)
        monkeypatch.setattr(stage._loop, "_clock", lambda: self.wall_s)
        monkeypatch.setattr(stage._loop, "_turns", Mock())

    def _tick(self) -> float:
        self._cpu_s += self.tick_s
        self.wall_s += self.tick_s / self.core_share
        return self._cpu_s


def speeds_when_idle(stage: Stage) -> list[Speeds]:
    return [message for message in stage.told() if isinstance(message, Speeds)]


@pytest.mark.parametrize("core_share", [exhaustive(1.0), 0.25])
def test_a_worker_without_turns_corrects_its_speeds(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, core_share: float
) -> None:
    machine = Machine(stage, monkeypatch)
    machine.tick_s = 0.01
    machine.core_share = 0.1
    stage.play(stage.weights(8), submit())
    stage.play(stage.weights(9))
    machine.tick_s = 0.001
    machine.core_share = core_share
    machine.wall_s += RECALIBRATION_S
    slow = speeds_with_a_policy(stage.told(stage.weights(10)))
    assert array("f", slow.token_s)[0] > 0.05
    [speeds] = speeds_when_idle(stage)
    assert array("f", speeds.token_s)[0] == pytest.approx(0.001 / core_share, rel=0.05)
    assert speeds.prefill_tokens_per_s == pytest.approx(256_000 * core_share, rel=0.05)


@pytest.mark.exhaustive
def test_a_worker_calibrates_again_only_after_a_step_without_turns_and_a_pause(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(stage, monkeypatch)
    stage.play(stage.weights(8), submit())
    stage.play(stage.weights(9))
    machine.wall_s += RECALIBRATION_S
    assert not speeds_when_idle(stage)
    stage.play(stage.weights(10))
    assert speeds_when_idle(stage)
    stage.play(stage.weights(11))
    assert not speeds_when_idle(stage)
    machine.wall_s += RECALIBRATION_S
    assert speeds_when_idle(stage)
    machine.wall_s += RECALIBRATION_S
    assert not speeds_when_idle(stage)
