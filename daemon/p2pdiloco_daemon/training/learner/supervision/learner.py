"""The daemon's handle on its learner process.

`Learner` starts the process, restarts it when it dies or hangs, and turns its messages into events.
`delivery` moves the fragments. A new process has no weights, so the daemon installs every fragment
after each `Ready`. The process exits whenever the daemon does (see `learner.child.process`).

The learner trains on its own, and handles commands only between two steps. It installs a fragment's
new weights, usually after a merge, and takes the snapshots from which the node makes its
contributions. Other commands set the learning rates, assign data, or ask for an evaluation. Most
methods return at once, and their docstrings name the event that answers.
"""

import asyncio
import signal
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import get_args

import numpy as np

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.planning.evaluation import ANSWERS_S_MAX, STANDARD_SAMPLE
from p2pdiloco.protocol.blocks import Span, packed
from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.processes.child import Child, Connection, start_child
from p2pdiloco_daemon.system.processes.child_thread import ThreadHost
from p2pdiloco_daemon.system.processes.diagnostics import OUT_OF_MEMORY_CODE, Death
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors, Vector
from p2pdiloco_daemon.system.processes.supervisor import Supervisor, kept_alive
from p2pdiloco_daemon.system.processes.watchdog import STARTING, Activity
from p2pdiloco_daemon.system.sensors import count_oom_kills
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.messages import (
    UNLIMITED,
    Blend,
    Command,
    EndRound,
    EvaluateIncoming,
    HeldOutScore,
    IncomingEvaluated,
    Install,
    Message,
    Notice,
    Ready,
    SnapshotRefused,
    SnapshotTaken,
    Start,
    Stop,
)
from p2pdiloco_daemon.training.learner.rank_processes import OVERFLOW_CODE
from p2pdiloco_daemon.training.learner.supervision.delivery import Delivery, Transfers, Weights
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations
from p2pdiloco_daemon.training.learner.supervision.preloader import Preloader

STOP_ASKED_S = 3.5
"""The time that a stopping learner gets for its current step and checkpoint, before SIGTERM."""

FAILING_HANGS = 2
"""A learner counts as failing after this many hangs since its last evaluation, and the owner's node
then stops waiting for it."""
FAILING_DEATHS = 6
"""A learner also counts as failing after this many deaths since its last evaluation. A few deaths
are normal while it searches for a fit within its memory."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A fragment's local values, trained from the anchor of `base_version`."""

    request_id: int
    fragment: int
    base_version: int
    steps: int
    tokens: int
    values: Vector = field(compare=False, repr=False)
    """A float32 copy of the fragment's values, which belongs to the receiver."""


@dataclass(frozen=True, slots=True)
class RoundLeft:
    """A gossip round has ended with these values, and the learner continues from `version`."""

    fragment: int
    version: int
    steps: int
    tokens: int
    values: Vector = field(compare=False, repr=False)
    """A float32 copy of the fragment's values, which belongs to the receiver."""


class StoppedError(P2PDilocoError):
    """The learner cannot answer because its node has stopped it, as for a pause or Ctrl-C."""


@dataclass(frozen=True, slots=True)
class Died:
    """The process exited unexpectedly. Open snapshot requests will not be answered."""

    reason: str
    restart_in_s: float
    death: Death | None = field(default=None, kw_only=True, compare=False)
    """The details behind `reason`, if a supervisor saw the process end."""


@dataclass(frozen=True, slots=True)
class Detached(Died):
    """No script is attached. Unlike a death, this is not an error."""

    restart_in_s: float = 0.0
    is_first: bool = False
    """Whether no script has been attached yet."""


@dataclass(frozen=True, slots=True)
class ShareQueued:
    """The learner was given episodes to learn from."""


LearnerEvent = Notice | RoundLeft | Snapshot | Died | ShareQueued
OnEvent = Callable[[LearnerEvent], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerOptions:
    """The settings of the learner process.

    `directory` holds the inner checkpoint. `node_key` selects the order in which this node reads
    the data.
    """

    spec: RunSpec
    fragments: tuple[Fragment, ...]
    directory: Path
    node_key: str
    compute: ComputeOptions = field(default_factory=ComputeOptions)
    threads: int = 1
    """The number of torch threads. On a busy machine, two are slower than one."""
    forkserver: Forkserver | None = None
    preloader: Preloader = field(default_factory=Preloader)
    budget_bytes: int = UNLIMITED
    """See `messages.Start` for this field and the next two."""
    write_limit: int | None = None
    worker: str = ""
    eval_every_steps: int = 100
    """An evaluation is due after this many steps. It then waits until the time budget allows it."""


def running_learner(
    options: LearnerOptions, on_event: OnEvent, executor: Executor
) -> AbstractAsyncContextManager[Learner]:
    """Runs a learner process during the block, and passes its events to `on_event`.

    The events come in order, on the event loop. `executor` copies large vectors, and should have
    one thread. An exception in the block or in `on_event` is raised as an ExceptionGroup.
    """
    return kept_alive(
        lambda memory_fd: Learner(options, on_event, executor, memory_fd),
        [fragment.size for fragment in options.fragments],
    )


class Learner(Supervisor[Command, Message]):
    """Supervises the learner process and sends it commands. Create it with `running_learner`."""

    name = "the learner process"
    module = "p2pdiloco_daemon.training.learner.child.process"
    messages = get_args(Message)
    goodbye = Stop()
    asked_s = STOP_ASKED_S

    def __init__(
        self, options: LearnerOptions, on_event: OnEvent, executor: Executor, memory_fd: int
    ) -> None:
        super().__init__(options.threads, memory_fd, options.forkserver)
        self._options = options
        self._on_event = on_event
        self.sizes = tuple(fragment.size for fragment in options.fragments)
        self.thread_host = ThreadHost(self.give_up)
        """Starts the rollout worker in the process, if `LearnerOptions.worker` names one."""
        self._transfers = Transfers(SharedTensors(memory_fd, self.sizes), executor)
        self._starts: dict[int, Weights] = {}
        """The weights of each fragment's newest install. The storage holds them anyway."""
        self._last_snapshots: dict[int, Snapshot] = {}
        """The newest unrequested snapshot of each fragment; see `last_snapshot`."""
        self._snapshots_every_step = False
        self._serials = [0] * len(self.sizes)
        """Counts each fragment's installs. A snapshot with an older count is out of date."""
        self._last_request = 0
        self._paused = False
        self._num_hangs = 0
        self._num_deaths = 0
        has_own_data = options.spec.data.source == "own"
        self.evaluations = LocalEvaluations(options.eval_every_steps, has_own_data)
        self._evaluation_precision = "float32"
        self._avoids_fp16 = False
        self._num_oom_kills = 0
        self._system_kills: list[int] = []
        self._oom_count_at_start = 0
        """The kernel's count of OOM kills when the current process was started."""

    @property
    def is_up(self) -> bool:
        return self._ready_child() is not None

    @property
    def is_failing(self) -> bool:
        """Whether the learner keeps hanging or dying, although it has been restarted."""
        return self._num_hangs >= FAILING_HANGS or self._num_deaths >= FAILING_DEATHS

    def install(self, fragment: int, version: int, values: Vector) -> bool:
        """Has the learner overwrite a fragment at its next step boundary. `Installed` answers.

        The caller must not change `values` afterwards. A newer install replaces one that is still
        queued, which then gets no answer. Before `Ready`, this does nothing and returns False,
        because every fragment is installed after `Ready` anyway.
        """
        serial = self._serials[fragment] + 1
        return self._enqueue(Install(fragment, version, serial), Weights(values))

    def rebase(
        self, fragment: int, version: int, start: Weights, keep: float, offered: Snapshot | None
    ) -> bool:
        """Installs a fragment, but keeps a share of what the learner has trained meanwhile.

        The new values are start + keep * (local - offered), where `offered` is the snapshot that
        this node offered for the merge. Without one, the weights of the last install take its
        place. Returns False if the learner is not running.
        """
        serial = self._serials[fragment] + 1
        waiting = self._transfers.pending.get(fragment)
        # A new process has no work to keep.
        if not keep or fragment not in self._starts:
            return self._enqueue(Install(fragment, version, serial), start)
        # The learner has not seen the queued install, so the same work is still to be kept.
        if waiting and isinstance(waiting.command, Install):
            command = replace(waiting.command, version=version, serial=serial)
            return self._enqueue(command, start, waiting.kept_since)
        kept_since = Weights(offered.values) if offered else self._starts[fragment]
        command = Install(
            fragment,
            version,
            serial,
            keep,
            offered_steps=offered.steps if offered else 0,
            offered_tokens=offered.tokens if offered else 0,
            counts_all=self._options.spec.rounds.autoscales,
        )
        return self._enqueue(command, start, kept_since)

    def follow(self, step: int) -> None:
        """Moves the learning-rate schedule to this step of the run."""
        self._send(messages.LearnerSettings(progress=step))

    def amend(self, amendment: Amendment) -> None:
        """Sets the peak learning rates. A restarted process begins with the spec's again."""
        inner = self._options.spec.inner
        adamw = amendment.inner_learning_rate or inner.learning_rate
        muon = amendment.muon_learning_rate or inner.muon_learning_rate
        self._send(messages.LearnerSettings(peaks=(float(adamw), float(muon))))

    def steer(self, rate_factor: float, batch_factor: int) -> None:
        """Scales the learning rates and the batch. A restarted process begins with the spec's."""
        self._send(messages.LearnerSettings(factors=(float(rate_factor), batch_factor)))

    def limit(self, tokens: int | None) -> None:
        """Has the process rest once it has trained this many tokens. A restart lifts the limit."""
        self._send(messages.Limit(UNLIMITED if tokens is None else min(tokens, UNLIMITED)))

    def deal(self, spans: Sequence[Span]) -> None:
        """Assigns the blocks of the data that the process reads next."""
        self._send(messages.LearnerSettings(blocks=packed(spans)))

    def end_round(self, fragment: int, version: int, base: Vector, share: float) -> bool:
        """Ends a gossip round. Returns False if the learner is not running.

        At its next boundary after a step, the learner continues from base + share * local.
        `RoundLeft` answers, unless the learner dies.
        """
        serial = self._serials[fragment] + 1
        return self._enqueue(EndRound(fragment, version, serial, share), Weights(base))

    def blend(self, fragment: int, version: int, change: Vector) -> bool:
        """Has the learner add `change` to the values that it has trained from `version`.

        `Blended` answers, unless the learner dies or the fragment is installed again. Returns False
        if the learner is not running.
        """
        return self._enqueue(Blend(fragment, version), Weights(change))

    def _enqueue(
        self,
        command: Install | EndRound | Blend,
        weights: Weights,
        kept_since: Weights | None = None,
    ) -> bool:
        """Queues a command with its weights. Returns False if the learner is not running."""
        values = weights.values
        assert values.shape == (self.sizes[command.fragment],) and values.dtype == np.float32
        p = command.fragment
        child = self._ready_child()
        if child is None:
            return False
        if not isinstance(command, Blend):
            self._serials[p] = command.serial
            self._starts.pop(p, None)
            self._last_snapshots.pop(p, None)
        if isinstance(command, Install):
            self._starts[p] = weights
            # An install may have to wait until the learner has read the previous one. A learner
            # that snapshots every step is told so, and waits for it before its next step.
            is_first_to_wait = p in child.installing and p not in self._transfers.pending
            if self._snapshots_every_step and is_first_to_wait:
                child.send(messages.ExpectInstall(p))
        self._transfers.put(Delivery(command, weights, kept_since))
        return True

    def snapshot(self, fragment: int, base_version: int, *, hold: bool = False) -> int:
        """Requests a fragment's local values, and returns the id of the request.

        `Snapshot` answers once the learner has applied all earlier installs and has taken a step
        from `base_version`. `SnapshotRefused` answers if a newer version, install or request
        intervenes. With `hold`, the learner stops training from the snapshot until the next
        install.
        """
        self._set_step_snapshots(False)
        self._last_request += 1
        request_id = self._last_request
        child = self._ready_child()
        if child:
            serial = self._serials[fragment]
            child.send(messages.TakeSnapshot(request_id, fragment, base_version, serial, hold))
        else:
            refusal = SnapshotRefused(request_id, fragment, "the learner is not running")
            asyncio.get_running_loop().call_soon(self._on_event, refusal)
        return request_id

    def last_snapshot(self, fragment: int, base_version: int) -> Snapshot | None:
        """Returns the values at the last step boundary, if trained from `base_version`.

        From the first call on, the learner sends a snapshot at every step boundary, until
        `snapshot` is called again.
        """
        self._set_step_snapshots(True)
        last = self._last_snapshots.get(fragment)
        return last if last and last.base_version == base_version else None

    def _set_step_snapshots(self, is_on: bool) -> None:
        if is_on == self._snapshots_every_step:
            return
        child = self._ready_child()
        if child:
            self._snapshots_every_step = is_on
            self._last_snapshots.clear()
            child.send(messages.SnapshotEveryStep(is_on))

    def evaluate(self) -> None:
        """Requests an evaluation. `Evaluated` answers, unless the learner is not running."""
        self._send(messages.Evaluate())

    async def held_out_score(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        """Evaluates these anchors. Returns None if the run has no held-out data."""
        if not self._options.spec.traits.has_held_out:
            return None
        reply = await self.evaluate_anchors(anchors, wants_answers=False)
        return reply.score

    async def evaluate_anchors(
        self,
        anchors: Sequence[Vector],
        wants_answers: bool,
        sample_share: float = STANDARD_SAMPLE,
        answers_s: float = ANSWERS_S_MAX,
    ) -> IncomingEvaluated:
        """Has the learner evaluate these anchors, or answer held-out prompts with them.

        Afterwards, training resumes from the learner's own values. A paused learner responds too.
        Raises P2PDilocoError if the learner is not running, dies, or gives no result.
        """
        if not self.is_up:
            self._raise_if_stopped()
            raise P2PDilocoError("the learner is not running")
        command = EvaluateIncoming(wants_answers, sample_share, answers_s)
        # The watchdog bounds this wait.
        reply = await self._transfers.lend(anchors, command)
        if reply and reply.was_evaluated:
            return reply
        self._raise_if_stopped()
        if reply is None:
            raise P2PDilocoError("the learner died")
        missing = "answers" if wants_answers else "loss"
        raise P2PDilocoError(f"the learner gave no {missing}")

    def _raise_if_stopped(self) -> None:
        if self._stopping.is_set():
            raise StoppedError("the learner is not running, because its node stops")

    def learn(self, step: int, episodes: Sequence[bytes], growth: int = 1) -> bool:
        """Sends the checked, packed episodes of an RL step. Returns False without a learner.

        `ShareProcessed` answers once they have been trained on or dropped, unless the learner dies.
        """
        child = self._ready_child()
        if child is None:
            return False
        for piece in messages.pieces_of_share(step, episodes, growth):
            child.send(piece)
        if episodes:
            self._on_event(ShareQueued())
        return True

    def pause(self) -> None:
        """Stops training after the current step, even across restarts. Fragments are served."""
        self._set_paused(True)

    def resume(self) -> None:
        self._set_paused(False)

    # ---------------------------------------------------------------- process lifecycle

    async def _live(self) -> Death:
        self._oom_count_at_start = await asyncio.to_thread(count_oom_kills)
        return await super()._live()

    async def _start_child(self) -> Child[Command]:
        with self.thread_host.connecting() as requests_fd:
            waiting = await self._options.preloader.start(self.name, [self._memory_fd, requests_fd])
            return waiting or await start_child(
                self.name,
                self.module,
                self._threads,
                self._memory_fd,
                self._forkserver,
                more_fds=[requests_fd],
            )

    async def _cause_of_death(self, child: Child[Command]) -> Death:
        """Explains the exit, and notes an fp16 overflow or a lack of memory for the restart."""
        if child.process.returncode == OVERFLOW_CODE:
            if self._options.compute.preferences.precision == "fp16":
                return Death(
                    "the model overflows fp16; use --precision auto, which then avoids fp16"
                )
            self._avoids_fp16 = True
            return Death(
                "the model overflows fp16, so the learner restarts without it, which is slower"
            )
        if child.process.returncode == OUT_OF_MEMORY_CODE:
            self._num_oom_kills += 1
            return replace(child.death(), may_lack_memory=True)
        # A SIGKILL that we did not send is the OOM killer's if the kernel's count has risen.
        was_killed = child.process.returncode == -signal.SIGKILL and not child.was_killed_here
        if was_killed and await asyncio.to_thread(count_oom_kills) > self._oom_count_at_start:
            self._system_kills.append(self._num_oom_kills)
            self._num_oom_kills += 1
            how = "out of memory, killed by the system with SIGKILL"
            return Death(how, self.name, may_lack_memory=True)
        return child.death()

    def _report_crash(self, death: Death, restart_in_s: float) -> None:
        self._num_deaths += 1
        if self._hung_in:
            # A single hang while loading or warming up is enough to count as failing.
            self._num_hangs += FAILING_HANGS if self._hung_in in STARTING else 1
        self._on_event(Died(death.reason, restart_in_s, death=death))

    def _on_exit(self, reason: str) -> None:
        """Forgets the transfers, installs and snapshots of the process that has ended."""
        self.thread_host.close()
        self._transfers.clear()
        self._starts.clear()
        self._last_snapshots.clear()
        self._snapshots_every_step = False

    def _start_command(self) -> Start:
        options = self._options
        return Start(
            spec=options.spec.model_dump_json(),
            directory=str(options.directory),
            node_key=options.node_key,
            device=options.compute.device,
            threads=options.threads,
            preferences=options.compute.preferences.model_dump_json(),
            num_oom_kills=self._num_oom_kills,
            more_devices=",".join(options.compute.more_devices),
            is_sharded=options.compute.shard,
            budget_bytes=options.budget_bytes,
            worker=options.worker,
            write_limit=options.write_limit or 0,
            avoids_fp16=self._avoids_fp16,
            system_kills=tuple(self._system_kills),
        )

    async def _deliver(self, child: Connection[Command], message: Message) -> None:
        """Handles one message from the learner, and passes it on as an event."""
        match message:
            case SnapshotTaken():
                snapshot = await self._fetch_snapshot(child, message)
                if message.request_id != messages.UNREQUESTED:
                    self._on_event(snapshot)
                elif self._snapshots_every_step and isinstance(snapshot, Snapshot):
                    self._last_snapshots[message.fragment] = snapshot
                return
            case messages.RoundEnded(p, version, steps, tokens):
                values = await self._transfers.take_out(child, p)
                self._transfers.was_read(child, p)
                self._on_event(RoundLeft(p, version, steps, tokens, values))
                return
            case IncomingEvaluated():
                if self._transfers.to_evaluate:  # an attached script may send this unasked
                    self._finish_evaluation(child, message)
                return
            case Ready():
                child.is_ready = True
                child.send(messages.SetPaused(self._paused))
                if isinstance(child, Child):  # An attached script is no child.
                    self.thread_host.open(child)
            case messages.Installed() | messages.Blended():
                self._transfers.was_read(child, message.fragment)
        self._note(message)
        self._evaluate_if_due(message)
        self._on_event(message)

    def _finish_evaluation(self, child: Connection[Command], reply: IncomingEvaluated) -> None:
        """Answers the oldest requested evaluation, and frees the `incoming` vectors."""
        self.evaluations.charge(self._transfers.to_evaluate[0].command, reply)
        self._transfers.finish_evaluation(
            child, replace(reply, precision=self._evaluation_precision)
        )
        self._note(reply)
        self._on_event(reply)

    def _evaluate_if_due(self, message: Message) -> None:
        is_due = self.evaluations.take(message, asyncio.get_running_loop().time())
        if is_due:
            self.evaluate()

    def _note(self, message: Message) -> None:
        """Updates the learner's health, and the precision in which it evaluates.

        Only an adapter's run holds its frozen base below float32, so any other run evaluates in
        float32 whatever its fit.
        """
        match message:
            case messages.Alive():
                activity = Activity.__members__.get(message.activity)
                if activity is Activity.WARMING_UP and self._options.compute.device != "cpu":
                    activity = Activity.WARMING_UP_GPU
                self._watchdog.progress(activity)
            # An evaluation at step 0 does not show that the learner can train.
            case messages.Evaluated() if message.step:
                self._forget_failures()
            case IncomingEvaluated() if message.was_evaluated:
                self._forget_failures()
            case messages.Fitted() if self._options.spec.adapter:
                self._evaluation_precision = message.precision

    def _forget_failures(self) -> None:
        self._num_hangs = 0
        self._num_deaths = 0

    async def _fetch_snapshot(
        self, child: Connection[Command], taken: SnapshotTaken
    ) -> Snapshot | SnapshotRefused:
        """Copies a snapshot out of shared memory, and refuses it if an install has overtaken it."""
        p = taken.fragment
        values = await self._transfers.take_out(child, p)
        if taken.serial != self._serials[p]:
            reason = "the fragment was installed anew in the meantime"
            return SnapshotRefused(taken.request_id, p, reason)
        return Snapshot(taken.request_id, p, taken.base_version, taken.steps, taken.tokens, values)

    async def _run_alongside(self, child: Connection[Command]) -> None:
        await self._transfers.run(child)

    def _set_paused(self, paused: bool) -> None:
        self._paused = paused
        self._send(messages.SetPaused(paused))

    def _send(self, command: Command) -> None:
        """Sends a command if the process is ready, and drops it otherwise."""
        child = self._ready_child()
        if child:
            child.send(command)

    def _ready_child(self) -> Connection[Command] | None:
        return self._child if self._child and self._child.is_ready else None
