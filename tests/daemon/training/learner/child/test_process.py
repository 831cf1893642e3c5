"""The boundaries between steps, scripted: what the daemon says after which step, what it hears."""

import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import get_args

import numpy as np
import numpy.typing as npt
import pytest
from rl_builders import episode

from p2pdiloco.errors import StoreError
from p2pdiloco.learn.local_model import StepResult
from p2pdiloco.tasks.base import Score
from p2pdiloco.tasks.rl.episodes import pack as pack_episode
from p2pdiloco.tasks.rl.shares import Shares
from p2pdiloco_daemon.storage import write_budget
from p2pdiloco_daemon.system.processes.channel import ChannelError, MessageReader, pack
from p2pdiloco_daemon.system.processes.shared_memory import (
    SharedTensors,
    memory_bytes,
    open_memory_file,
)
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket
from p2pdiloco_daemon.training.learner.child.episode_feed import EpisodeFeed
from p2pdiloco_daemon.training.learner.child.interface import configure
from p2pdiloco_daemon.training.learner.child.loop import LearnerProcess
from p2pdiloco_daemon.training.learner.messages import (
    Blend,
    Blended,
    CheckpointFailed,
    Command,
    EndRound,
    Evaluate,
    Evaluated,
    Idle,
    Install,
    Installed,
    Learn,
    LearnerSettings,
    Limit,
    Message,
    ReleaseSnapshot,
    RoundEnded,
    Saving,
    SetPaused,
    ShareProcessed,
    SnapshotRefused,
    SnapshotTaken,
    Start,
    StepsDone,
    Stop,
    TakeSnapshot,
    pieces_of_share,
)

SIZES = (3, 2)
STEP_TOKENS = 10
BOTH = (Install(0, 0, 1), Install(1, 0, 1))


@dataclass
class FakeTrainer:
    """Every step adds 1 to every value; `after_step` is the daemon's turn."""

    after_step: Callable[[int], None]
    shares: Shares | None = None
    num_steps: int = 0
    steps: list[int] = field(default_factory=lambda: [0, 0])
    tokens: list[int] = field(default_factory=lambda: [0, 0])
    values: list[npt.NDArray[np.float32]] = field(
        default_factory=lambda: [np.zeros(size, np.float32) for size in SIZES]
    )
    learning_rate: float = 0.0
    saved: int = 0
    disk_full: bool = False

    def step(self) -> StepResult:
        self.num_steps += 1
        tokens = STEP_TOKENS
        if self.shares:
            part = self.shares.take()
            self.shares.record_step(part, [])
            tokens = part.num_tokens
        for p in range(len(SIZES)):
            self.steps[p] += 1
            self.tokens[p] += tokens
            self.values[p] += 1
        self.after_step(self.num_steps)
        return StepResult(loss=2.5, tokens=tokens, gradient_norm=0.7)

    def set_peaks(self, learning_rate: float, muon_learning_rate: float) -> None:
        self.learning_rate = learning_rate

    def read_fragment(self, p: int, out: npt.NDArray[np.float32]) -> None:
        out[:] = self.values[p]

    def overwrite_fragment(self, p: int, values: npt.NDArray[np.float32]) -> None:
        self.values[p][:] = values
        self.steps[p] = self.tokens[p] = 0

    def rebase_fragment(self, p: int, base, share: float, steps: int, tokens: int) -> None:
        self.values[p][:] = base + share * self.values[p]
        self.steps[p], self.tokens[p] = steps, tokens

    def add_to_fragment(self, p: int, values: npt.NDArray[np.float32]) -> None:
        self.values[p] += values

    def save(self, path: Path) -> None:
        if self.disk_full:
            raise StoreError("the disk is full")
        self.saved += 1


class FakeJudge:
    def evaluate(self, sample_share: float = 1.0, digest: str = "") -> Score:
        return Score(nats_per_token=5.0 * sample_share, nats_per_byte=1.25)

    def predictions(self) -> bytes:
        return b"predicted"


@dataclass
class Clock:
    """Every look at it takes a while."""

    look_s: float = 0.001
    now: float = 100.0

    def __call__(self) -> float:
        self.now += self.look_s
        return self.now


class Scene:
    """A process with fakes around it, and the daemon's end of its socket."""

    def __init__(
        self,
        look_s: float = 1.0,
        shares: Shares | None = None,
    ) -> None:
        self.daemon, child = socket.socketpair()
        self.daemon.settimeout(5)
        fd = open_memory_file(memory_bytes(SIZES))
        self.memory = SharedTensors(fd, SIZES)
        self.trainer = FakeTrainer(self._speak, shares)
        self.clock = Clock()
        self._child = child
        self._reader: MessageReader[Message] = MessageReader(get_args(Message))
        self._script: Mapping[int, Sequence[Command]] = {}
        self._process = LearnerProcess(
            LearnerSocket(child, Clock(look_s)),
            SharedTensors(fd, SIZES),
            self.trainer,
            FakeJudge(),
            Path("inner"),
            self.clock,
            feed=EpisodeFeed(shares) if shares else None,
            configure=lambda settings: configure(self.trainer, settings),
        )

    def run(self, script: Mapping[int, Sequence[Command]]) -> list[Message]:
        """Says `script[0]` at once and `script[n]` during step n; returns all it hears."""
        self._script = script
        self._speak(0)
        self._process.run()
        return self._answers(self._all_heard())

    def run_until(
        self, kind: type[Message], script: Mapping[int, Sequence[Command]]
    ) -> list[Message]:
        """The same for a process that comes to wait: says Stop once it has heard such a message."""
        self._script = script
        self._speak(0)
        heard: list[Message] = []
        with ThreadPoolExecutor(1) as other:
            running = other.submit(self._process.run)
            while not any(isinstance(message, kind) for message in heard):
                heard += self._reader.feed(self.daemon.recv(1 << 16))
            self.daemon.sendall(pack(Stop()))
            running.result()
        return self._answers(heard + self._all_heard())

    def _answers(self, heard: list[Message]) -> list[Message]:
        self.activities = [each.activity for each in heard if isinstance(each, messages.Alive)]
        return [each for each in heard if not isinstance(each, messages.Alive)]

    def _all_heard(self) -> list[Message]:
        self._child.close()
        heard: list[Message] = []
        while data := self.daemon.recv(1 << 16):
            heard += self._reader.feed(data)
        return heard

    def _speak(self, step: int) -> None:
        for command in self._script.get(step, ()):
            self.daemon.sendall(pack(command))

    def close(self) -> None:
        self.daemon.close()
        self._child.close()


@pytest.fixture
def scene() -> Iterator[Scene]:
    scene = Scene()
    yield scene
    scene.close()


def without_steps(messages: Sequence[Message]) -> list[Message]:
    return [message for message in messages if not isinstance(message, StepsDone)]


def test_it_steps_only_once_every_fragment_was_installed(scene: Scene) -> None:
    heard = scene.run({0: [BOTH[0], Stop()]})
    assert heard == [Installed(0, 0, 0, 0)]
    assert scene.trainer.num_steps == scene.trainer.saved == 0


def test_it_steps_and_reports_until_told_to_stop(scene: Scene) -> None:
    heard = scene.run({0: BOTH, 3: [Stop()]})
    assert heard[:2] == [Installed(0, 0, 0, 0), Installed(1, 0, 0, 0)]
    steps = [message for message in heard[2:] if isinstance(message, StepsDone)]
    assert [(done.step, done.steps, done.tokens, done.loss) for done in steps] == [
        (number, 1, STEP_TOKENS, 2.5) for number in (1, 2, 3)
    ]
    assert all(done.gradient_norm == 0.7 for done in steps)
    assert scene.trainer.saved == 1


def test_a_receipt_reports_the_counters_up_to_its_boundary(scene: Scene) -> None:
    heard = scene.run({0: BOTH, 2: [Install(1, 1, 2)], 5: [Install(1, 2, 3), Stop()]})
    position = heard.index(Installed(1, 1, 2, 2 * STEP_TOKENS))
    before = heard[position - 1]
    assert isinstance(before, StepsDone)
    assert before.step == 2
    assert heard[-1] == Installed(1, 2, 3, 3 * STEP_TOKENS)


def test_arrivals_are_taken_before_snapshots(scene: Scene) -> None:
    scene.memory.incoming[0][:] = 100
    snapshot = TakeSnapshot(request_id=9, fragment=0, base_version=4, serial=2)
    heard = scene.run({0: BOTH, 2: [snapshot, Install(0, 4, 2)], 3: [Stop()]})
    taken = SnapshotTaken(9, 0, base_version=4, serial=2, steps=1, tokens=STEP_TOKENS)
    assert heard[-1] == taken
    assert scene.memory.outgoing[0].tolist() == [101.0] * 3


def test_a_snapshot_waits_for_its_version_and_a_first_step(scene: Scene) -> None:
    early = TakeSnapshot(request_id=1, fragment=1, base_version=1, serial=1)
    heard = scene.run({0: [*BOTH, early], 4: [Install(1, 1, 2)], 6: [Stop()]})
    position = heard.index(SnapshotTaken(1, 1, 1, 2, steps=1, tokens=STEP_TOKENS))
    last = [message for message in heard[:position] if isinstance(message, StepsDone)][-1]
    assert last.step == 5


def test_a_snapshot_waits_for_the_install_it_was_asked_after(scene: Scene) -> None:
    """Another lineage may have the same version number."""
    asked = TakeSnapshot(request_id=1, fragment=0, base_version=0, serial=2)
    heard = scene.run({0: BOTH, 1: [asked], 3: [Install(0, 0, 2)], 5: [Stop()]})
    assert SnapshotTaken(1, 0, 0, 2, steps=1, tokens=STEP_TOKENS) in heard


def test_a_snapshot_of_an_older_version_is_refused(scene: Scene) -> None:
    heard = scene.run({0: BOTH, 1: [Install(0, 3, 2)], 2: [TakeSnapshot(5, 0, 2, 2), Stop()]})
    assert heard[-1] == SnapshotRefused(5, 0, "the learner has version 3, not 2")


def test_a_newer_request_replaces_one_that_waits(scene: Scene) -> None:
    heard = scene.run(
        {0: BOTH, 1: [TakeSnapshot(1, 0, 9, 1)], 2: [TakeSnapshot(2, 0, 0, 1), Stop()]}
    )
    assert without_steps(heard)[-2:] == [
        SnapshotRefused(1, 0, "a newer request for the same fragment came"),
        SnapshotTaken(2, 0, 0, 1, steps=2, tokens=2 * STEP_TOKENS),
    ]


def test_a_snapshot_is_not_overwritten_before_it_was_read(scene: Scene) -> None:
    script: dict[int, list[Command]] = {
        0: list(BOTH),
        1: [TakeSnapshot(1, 0, 0, 1)],
        2: [TakeSnapshot(2, 0, 0, 1)],
        4: [ReleaseSnapshot(0), Stop()],
    }
    taken = [message for message in scene.run(script) if isinstance(message, SnapshotTaken)]
    assert [(message.request_id, message.steps) for message in taken] == [(1, 1), (2, 4)]


def test_a_round_is_left_for_the_next_start_without_a_wait(scene: Scene) -> None:
    scene.memory.incoming[0][:] = 100
    ending = EndRound(fragment=0, version=1, serial=2, share=0.5)
    heard = scene.run({0: BOTH, 2: [ending], 3: [ReleaseSnapshot(0), Stop()]})
    left = RoundEnded(0, 1, steps=2, tokens=2 * STEP_TOKENS)
    assert left in heard
    assert scene.memory.outgoing[0].tolist() == [102.0] * 3
    assert scene.trainer.values[0].tolist() == [100 + 51 + 1.0] * 3
    assert scene.trainer.num_steps == 3


def test_a_round_ends_after_a_first_step_and_once_its_vector_is_free(scene: Scene) -> None:
    script: dict[int, list[Command]] = {
        0: list(BOTH),
        1: [TakeSnapshot(1, 0, 0, 1)],
        2: [EndRound(0, 1, 2, 0.5), EndRound(1, 1, 2, 0.5)],
        4: [ReleaseSnapshot(0), ReleaseSnapshot(1)],
        5: [EndRound(1, 2, 3, 0.5), Stop()],
    }
    ended = [message for message in scene.run(script) if isinstance(message, RoundEnded)]
    assert [(m.fragment, m.version, m.steps) for m in ended] == [(1, 1, 2), (0, 1, 4), (1, 2, 3)]


def test_what_partners_differ_by_is_added_while_counters_go_on(scene: Scene) -> None:
    scene.memory.incoming[0][:] = 10
    heard = scene.run({0: BOTH, 2: [Blend(0, 0)], 3: [Blend(0, 7), Stop()]})
    assert [m for m in heard if isinstance(m, Blended)] == [Blended(0, True), Blended(0, False)]
    assert scene.trainer.steps[0] == 3


def test_held_it_stands_still_until_the_fragment_is_installed(scene: Scene) -> None:
    asked = TakeSnapshot(1, 0, 0, 1, hold=True)
    heard = scene.run({0: BOTH, 1: [asked, ReleaseSnapshot(0), Install(1, 1, 2), Stop()]})
    assert scene.trainer.num_steps == 1
    assert heard[-1] == Installed(1, 1, 1, STEP_TOKENS) or isinstance(heard[-1], SnapshotTaken)


def test_paused_it_serves_but_does_not_step(scene: Scene) -> None:
    paused: list[Command] = [SetPaused(True), Install(0, 1, 2), Evaluate(), Stop()]
    heard = scene.run({0: BOTH, 1: paused})
    assert heard[-1] == Installed(0, 1, 1, STEP_TOKENS)
    assert scene.trainer.num_steps == 1


def test_paused_it_hands_out_its_last_steps_and_refuses_to_wait_for_more(scene: Scene) -> None:
    asked = [SetPaused(True), Install(1, 1, 2), TakeSnapshot(1, 0, 0, 1), TakeSnapshot(2, 1, 1, 2)]
    heard = scene.run({0: BOTH, 2: [*asked, Stop()]})
    assert heard[-2:] == [
        SnapshotTaken(1, 0, 0, 1, steps=2, tokens=2 * STEP_TOKENS),
        SnapshotRefused(2, 1, "the learner had nothing to learn from"),
    ]


def test_it_stops_at_its_limit_without_being_told_again(scene: Scene) -> None:
    before = [Limit(2 * STEP_TOKENS + 1), *BOTH]
    heard = scene.run({0: before, 3: [Install(1, 1, 2), TakeSnapshot(1, 1, 1, 2), Stop()]})
    assert heard[-1] == SnapshotRefused(1, 1, "the learner had nothing to learn from")
    assert scene.trainer.num_steps == 3


def test_new_peaks_apply_from_the_next_step(scene: Scene) -> None:
    heard = scene.run({0: BOTH, 1: [LearnerSettings(peaks=(0.5, 0.25))], 2: [Stop()]})
    assert [each.learning_rate for each in heard if isinstance(each, StepsDone)] == [0.0, 0.5]


def test_an_evaluation_comes_between_steps(scene: Scene) -> None:
    heard = scene.run({0: BOTH, 1: [Evaluate()], 2: [Stop()]})
    [evaluated] = without_steps(heard)[2:]
    assert isinstance(evaluated, Evaluated)
    assert (evaluated.loss, evaluated.loss_per_token, evaluated.step) == (1.25, 5.0, 1)
    assert evaluated.predictions == b"predicted"


def test_another_model_is_evaluated_at_once_on_the_part_that_is_asked_for(scene: Scene) -> None:
    heard = scene.run({0: BOTH, 1: [messages.EvaluateIncoming(sample_share=0.5)], 2: [Stop()]})
    assert [type(each) for each in heard[2:]] == [StepsDone, messages.IncomingEvaluated, StepsDone]
    assert heard[3].loss == 2.5 and heard[3].seconds > 0


def test_an_inner_checkpoint_is_written_every_minute(scene: Scene) -> None:
    def pass_time(step: int) -> None:
        scene.clock.now += 10

    scene.trainer.after_step = pass_time
    scene.daemon.sendall(b"".join(map(pack, BOTH)))
    scene.trainer.after_step = lambda step: (
        pass_time(step) if step < 14 else scene.daemon.sendall(pack(Stop()))
    )
    heard = scene.run({})
    assert scene.trainer.saved == 3
    assert [each.under_way for each in heard if isinstance(each, Saving)] == [True, False] * 2


def test_a_large_checkpoint_waits_until_the_budget_has_earned_it(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    per_100_s = 8 * sum(SIZES) / write_budget.CHECKPOINT_SHARE
    monkeypatch.setattr(write_budget, "BYTES_PER_DAY", per_100_s * write_budget.DAY_S / 100)
    scene: Scene = request.getfixturevalue("scene")

    def pass_time(step: int) -> None:
        scene.clock.now += 30
        if step == 14:
            scene.daemon.sendall(pack(Stop()))

    scene.trainer.after_step = pass_time
    scene.run({0: BOTH})
    assert scene.trainer.saved == 3 + 1, "every fourth step, and at the end"


def test_a_checkpoint_that_cannot_be_written_is_reported_and_survived(scene: Scene) -> None:
    scene.trainer.disk_full = True
    assert scene.run({0: BOTH, 1: [Stop()]})[-1] == CheckpointFailed("the disk is full")


def test_it_leaves_when_the_daemon_is_gone(scene: Scene) -> None:
    scene.trainer.after_step = lambda step: scene.daemon.shutdown(socket.SHUT_RDWR)
    scene.run({0: BOTH})
    assert (scene.trainer.num_steps, scene.trainer.saved) == (1, 1)


def test_garbage_ends_it_with_a_sentence(scene: Scene) -> None:
    scene.daemon.sendall(b"\xff" * 100)
    with pytest.raises(ChannelError, match="at most"):
        scene.run({})


def test_a_second_start_is_refused(scene: Scene) -> None:
    with pytest.raises(ChannelError, match="started once"):
        scene.run({0: [Start("", "", "", "", 1)]})


def test_quick_steps_are_reported_together_and_before_any_answer() -> None:
    scene = Scene(look_s=0.001)
    heard = scene.run({0: BOTH, 20: [Install(0, 1, 2)], 30: [Stop()]})
    scene.close()
    assert [type(message) for message in heard[2:]] == [StepsDone, StepsDone, Installed, StepsDone]
    assert [each.steps for each in heard[2:] if isinstance(each, StepsDone)] == [1, 19, 10]


def test_a_daemon_that_does_not_read_costs_no_step_and_loses_no_count(scene: Scene) -> None:
    """The socket's buffer fills up; what waits stays small; everything arrives in the end."""
    reader: MessageReader[Message] = MessageReader(get_args(Message))
    heard: list[Message] = []

    def daemon(step: int) -> None:
        if step == 5000:
            scene.daemon.setblocking(False)
            with suppress(BlockingIOError):
                while True:
                    heard.extend(reader.feed(scene.daemon.recv(1 << 16)))
            scene.daemon.settimeout(5)
        if step == 5010:
            scene.daemon.sendall(pack(Stop()))

    scene.daemon.sendall(b"".join(map(pack, BOTH)))
    scene.trainer.after_step = daemon
    heard += scene.run({})
    done = [message for message in heard if isinstance(message, StepsDone)]
    assert sum(message.steps for message in done) == 5010
    assert len(done) < 4000


# ---------------------------------------------------------------- an rl run


@pytest.fixture
def rl_scene() -> Iterator[Scene]:
    """Two steps are a period."""
    scene = Scene(shares=Shares(2, 4, 1, "dapo"))
    yield scene
    scene.close()


def share(step: int, first: int = 0) -> list[Learn]:
    episodes = (replace(episode(trajectory=first + i, version=step), step=step) for i in range(4))
    return list(pieces_of_share(step, [pack_episode(each) for each in episodes]))


def num_steps_in(messages: Sequence[Message]) -> int:
    return sum(message.steps for message in messages if isinstance(message, StepsDone))


def test_without_a_share_it_waits_and_takes_commands(rl_scene: Scene) -> None:
    heard = rl_scene.run_until(Evaluated, {0: [*BOTH, Evaluate()]})
    assert [type(message) for message in heard[2:]] == [Evaluated, Idle]
    assert rl_scene.trainer.num_steps == 0


def test_after_a_share_that_comes_too_late_it_says_again_that_it_waits(rl_scene: Scene) -> None:
    installs = [Install(0, 3, 1), Install(1, 3, 1)]
    heard = rl_scene.run_until(ShareProcessed, {0: [*installs, *share(0)]})
    assert num_steps_in(heard) == 0
    assert [type(message) for message in heard[-2:]] == [ShareProcessed, Idle]


def test_a_share_is_learnt_from_and_told_of_before_it_waits_again(rl_scene: Scene) -> None:
    heard = rl_scene.run_until(ShareProcessed, {0: [*BOTH, *share(0)]})
    assert num_steps_in(heard) == 2
    [learned] = [message for message in heard if isinstance(message, ShareProcessed)]
    assert (learned.step, learned.num_episodes, learned.num_dropped) == (0, 4, 0)
    assert learned.reward == 1.0
    assert [type(message) for message in without_steps(heard)[-2:]] == [ShareProcessed, Idle]


def test_a_snapshot_that_waits_for_a_step_is_taken_before_it_waits_for_a_share(
    rl_scene: Scene,
) -> None:
    asked = TakeSnapshot(request_id=9, fragment=0, base_version=0, serial=1)
    heard = rl_scene.run_until(SnapshotTaken, {0: [*BOTH, *share(0)], 2: [asked]})
    assert SnapshotTaken(9, 0, 0, 1, steps=2, tokens=12) in heard


def test_who_had_nothing_to_learn_from_has_nothing_to_hand_out(rl_scene: Scene) -> None:
    asked = TakeSnapshot(request_id=9, fragment=0, base_version=0, serial=1)
    heard = rl_scene.run_until(SnapshotRefused, {0: [*BOTH, *pieces_of_share(0, [])], 2: [asked]})
    assert SnapshotRefused(9, 0, "the learner had nothing to learn from") in heard
    assert num_steps_in(heard) == 2


def test_what_is_too_old_once_a_version_arrives_is_told_of(rl_scene: Scene) -> None:
    heard = rl_scene.run({0: [*BOTH, *share(0)], 1: [Install(0, 2, 2), Install(1, 2, 2), Stop()]})
    [learned] = [message for message in heard if isinstance(message, ShareProcessed)]
    assert (learned.step, learned.num_dropped) == (0, 2)
    assert num_steps_in(heard) == 1


def test_a_share_may_come_in_many_pieces(rl_scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "PIECE_BYTES_MAX", 100)
    pieces = share(0)
    assert len(pieces) > 3
    heard = rl_scene.run({0: [*BOTH, *pieces], 2: [Stop()]})
    assert num_steps_in(heard) == 2


def test_a_share_in_a_run_that_learns_from_text_breaks_the_channel(scene: Scene) -> None:
    with pytest.raises(ChannelError, match="learns from text"):
        scene.run({0: [*BOTH, *share(0)]})


def test_nothing_is_evaluated_where_nothing_is_held_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeJudge, "evaluate", lambda self: None)
    scene = Scene()
    heard = scene.run({0: BOTH, 3: [Evaluate()], 5: [Stop()]})
    scene.close()
    assert not [message for message in heard if isinstance(message, Evaluated)]


def test_an_install_keeps_a_share_of_what_came_after_the_offered_snapshot(scene: Scene) -> None:
    keeping = Install(0, 1, 2, keep=0.75, offered_steps=2, offered_tokens=20)
    heard = scene.run({0: BOTH, 6: [keeping, Stop()]})
    assert without_steps(heard)[-1] == Installed(0, 1, 6, 60, kept_steps=3, kept_tokens=30)
    assert scene.trainer.values[0].tolist() == [4.5] * 3


def test_an_unasked_snapshot_has_the_step_that_was_kept_across_an_install(scene: Scene) -> None:
    commands = [*BOTH, messages.SnapshotEveryStep(True)]
    heard = scene.run({0: commands, 1: [Install(0, 5, 2, keep=1.0)], 2: [Stop()]})
    assert [m for m in heard if isinstance(m, SnapshotTaken)] == [
        SnapshotTaken(messages.UNREQUESTED, 0, 5, 2, 1, 10),
        SnapshotTaken(messages.UNREQUESTED, 1, 0, 1, 1, 10),
    ]


def test_an_announced_install_that_never_comes_does_not_stop_training(scene: Scene) -> None:
    scene.clock.look_s = 1.99
    scene.run({0: BOTH, 1: [messages.ExpectInstall(0)], 3: [Stop()]})
    assert scene.trainer.num_steps == 3


def test_the_watchdog_hears_of_each_change_of_activity(scene: Scene) -> None:
    scene.run({0: BOTH, 3: [Evaluate()], 6: [Stop()]})
    assert scene.activities == ["WAITING", "FIRST_STEP", "TRAINING", "EVALUATING", "TRAINING"]


@pytest.mark.parametrize("commands", [[], [SetPaused(True), *BOTH], [messages.Limit(0), *BOTH]])
def test_a_waiting_learner_keeps_reporting(
    scene: Scene, commands: list[Command], monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait(_: LearnerSocket, timeout_s: float) -> None:
        timeouts_s.append(timeout_s)
        scene._speak(len(timeouts_s))

    timeouts_s: list[float] = []
    monkeypatch.setattr(LearnerSocket, "wait", wait)
    scene.run({0: commands, 4: [Stop()]})
    assert scene.activities.count("WAITING") == 4 and max(timeouts_s) <= 5


def test_after_a_long_wait_for_the_start_it_trains_at_once(scene: Scene) -> None:
    scene.clock.now += 3600
    scene.run({0: BOTH, 3: [Stop()]})
    assert scene.activities == ["WAITING", "FIRST_STEP", "TRAINING"]
