"""A learner without a process, which steps a trainer on a virtual clock.

It follows `p2pdiloco_daemon.training.learner.child.process`: after each step it installs what has
arrived, ends rounds of gossip, and then answers snapshots.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol

import numpy as np

from benchmarks.harness.virtual_worker import VirtualWorker
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.mixing import Continuation
from p2pdiloco.planning.cpu_budget import Stage
from p2pdiloco.protocol.blocks import Span, packed
from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.messages import Blend, Install
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.learner.supervision.delivery import Delivery, Weights


class Step(Protocol):
    @property
    def loss(self) -> float: ...
    @property
    def tokens(self) -> int: ...
    @property
    def blocks(self) -> Sequence[Span]: ...
    @property
    def gradient_norm(self) -> float: ...


class Trainer(Protocol):
    """The part of a `p2pdiloco.learn.local_model.LocalModel` that is used here."""

    fragments: tuple[Fragment, ...]
    num_steps: int
    steps: list[int]
    tokens: list[int]

    def step(self) -> Step: ...
    def follow(self, step: int) -> None: ...
    def steer(self, rate_factor: float, batch_factor: int) -> None: ...
    def deal(self, spans: Sequence[Span]) -> None: ...
    def read_fragment(self, p: int, out: Vector) -> None: ...
    def add_to_fragment(self, p: int, values: Vector) -> None: ...
    def rebase_fragment(
        self, p: int, base: Vector, share: float, steps: int, tokens: int
    ) -> None: ...


class VirtualLearner:
    """A `p2pdiloco_daemon.training.shell.interface.LearnerCommands`."""

    def __init__(
        self,
        trainer: Trainer,
        step_s: float,
        on_event: Callable[[learners.LearnerEvent], None],
        autoscales: bool = False,
    ) -> None:
        self._autoscales = autoscales
        self.trainer, self.step_s, self._on_event = trainer, step_s, on_event
        self.overhead_s = 0.0
        self.shares_cores = False
        self.worker: VirtualWorker | None = None
        """If there is one, a fragment arrives only once that has written it."""
        self._written_at: dict[int, float] = {}
        self._versions: dict[int, int] = {}
        self._starts: dict[int, Weights] = {}
        self.arrivals: dict[int, Delivery] = {}
        self.requests: dict[int, tuple[int, int, bool]] = {}
        """Fragment -> request id, base version, and whether to stand still afterwards."""
        self._endings: dict[int, tuple[int, Continuation]] = {}
        self._held: set[int] = set()
        self._num_requests = 0
        self.is_paused = False
        self._tokens_trained, self._tokens_max = 0, math.inf
        self._steering = (1.0, 1)
        self._commanded = asyncio.Event()

    async def run(self) -> None:
        trainer = self.trainer
        ready = messages.Ready(0, "cpu", trainer.num_steps, self.overhead_s, self.shares_cores)
        self._on_event(ready)
        while True:
            self._commanded.clear()
            self._take_arrivals()
            self._end_rounds()
            self._answer_snapshots()
            if not self._can_step():
                await self._commanded.wait()
                continue
            trainer.steer(*self._steering)
            _, steps = self._steering
            await asyncio.sleep(update_s := self.overhead_s + steps * self.step_s)
            result = trainer.step()
            self._tokens_trained += result.tokens
            self._on_event(
                messages.StepsDone(
                    step=trainer.num_steps,
                    steps=steps,
                    tokens=result.tokens,
                    step_s=update_s,
                    stall_s=0.0,
                    loss=result.loss,
                    blocks=packed(result.blocks),
                    gradient_norm=result.gradient_norm,
                )
            )

    def install(self, fragment: int, version: int, values: Vector) -> bool:
        return self.rebase(fragment, version, Weights(values), 0.0, None)

    def rebase(
        self,
        fragment: int,
        version: int,
        start: Weights,
        keep: float,
        offered: learners.Snapshot | None,
    ) -> bool:
        waiting = self.arrivals.get(fragment)
        if not keep or fragment not in self._starts:
            delivery = Delivery(Install(fragment, version, 0), start)
        elif waiting and isinstance(waiting.command, Install):
            delivery = Delivery(
                replace(waiting.command, version=version), start, waiting.kept_since
            )
        else:
            counters = (offered.steps, offered.tokens) if offered else (0, 0)
            since = Weights(offered.values) if offered else self._starts[fragment]
            delivery = Delivery(
                Install(fragment, version, 0, keep, *counters, self._autoscales), start, since
            )
        self._starts[fragment], self.arrivals[fragment] = start, delivery
        self._endings.pop(fragment, None)
        if self.worker:
            self._written_at[fragment] = self.worker.queue(Stage.INSTALL)
            asyncio.get_running_loop().call_at(self._written_at[fragment], self._commanded.set)
        self._commanded.set()
        return True

    def blend(self, fragment: int, version: int, change: Vector) -> bool:
        self.arrivals.setdefault(fragment, Delivery(Blend(fragment, version), Weights(change)))
        self._commanded.set()
        return True

    def end_round(self, fragment: int, version: int, base: Vector, share: float) -> bool:
        self._endings[fragment] = (version, Continuation(base, share))
        self._commanded.set()
        return True

    def snapshot(self, fragment: int, base_version: int, *, hold: bool = False) -> int:
        self._num_requests += 1
        self.requests[fragment] = (self._num_requests, base_version, hold)
        self._commanded.set()
        return self._num_requests

    def last_snapshot(self, fragment: int, base_version: int) -> learners.Snapshot | None:
        is_current = self._versions.get(fragment) == base_version and fragment not in self.arrivals
        return self._snapshot(0, fragment) if is_current and self.trainer.steps[fragment] else None

    async def held_out_score(self, anchors: Sequence[Vector]) -> None:
        """A run has a held-out loss only if `NodeShell.held_out_loss` is replaced."""

    def follow(self, step: int) -> None:
        self.trainer.follow(step)

    def amend(self, amendment: Amendment) -> None:
        """The inner learning rates stay as they are."""

    def steer(self, rate_factor: float, batch_factor: int) -> None:
        self._steering = (rate_factor, batch_factor)

    def deal(self, spans: Sequence[Span]) -> None:
        self.trainer.deal(spans)

    def limit(self, tokens: int | None) -> None:
        self._tokens_max = math.inf if tokens is None else tokens
        self._commanded.set()

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False
        self._commanded.set()

    def _can_step(self) -> bool:
        has_model = len(self._versions) == len(self.trainer.fragments)
        return has_model and not (self._rests() or self._held)

    def _rests(self) -> bool:
        return self.is_paused or self._tokens_trained >= self._tokens_max

    def _take_arrivals(self) -> None:
        trainer = self.trainer
        for p, delivery in sorted(self.arrivals.items()):
            if self._written_at.get(p, 0.0) > asyncio.get_running_loop().time():
                continue
            del self.arrivals[p]
            command, values = delivery.command, np.empty(trainer.fragments[p].size, np.float32)
            delivery.write(values)
            if isinstance(command, Install):
                steps, tokens = trainer.steps[p], trainer.tokens[p]
                kept = command.kept(steps, tokens)
                trainer.rebase_fragment(p, values, command.keep, *kept)
                self._versions[p] = command.version
                self._held.discard(p)
                self._on_event(messages.Installed(p, command.version, steps, tokens, *kept))
            else:
                if is_current := self._versions[p] == command.version:
                    trainer.add_to_fragment(p, values)
                self._on_event(messages.Blended(p, is_current))

    def _end_rounds(self) -> None:
        for p, (version, continuation) in sorted(self._endings.items()):
            if self.trainer.steps[p]:
                left = self._snapshot(0, p)
                self.trainer.rebase_fragment(p, continuation.start(left.values), 0.0, 0, 0)
                self._versions[p] = version
                del self._endings[p]
                self._on_event(learners.RoundLeft(p, version, left.steps, left.tokens, left.values))

    def _answer_snapshots(self) -> None:
        for p, (request_id, base_version, hold) in sorted(self.requests.items()):
            version = self._versions.get(p, -1)
            if version == base_version and self.trainer.steps[p] and not self.trainer.tokens[p]:
                self._on_event(messages.SnapshotRefused(request_id, p, "nothing to learn from"))
            elif version == base_version and self.trainer.steps[p]:
                self._held |= {p} if hold else set()
                self._on_event(self._snapshot(request_id, p))
            elif version > base_version or self._rests():
                self._on_event(messages.SnapshotRefused(request_id, p, "no step on that version"))
            else:
                continue
            del self.requests[p]

    def _snapshot(self, request_id: int, p: int) -> learners.Snapshot:
        trainer = self.trainer
        trainer.read_fragment(p, values := np.empty(trainer.fragments[p].size, np.float32))
        counters = trainer.steps[p], trainer.tokens[p]
        return learners.Snapshot(request_id, p, self._versions[p], *counters, values)
