"""What the handlers of actions may use of the shell and of the learner.

Handlers depend on these protocols and not on `NodeShell`, which imports the handlers.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.node import Node
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol import events
from p2pdiloco.protocol.blocks import Span
from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.learner.supervision.delivery import Weights
from p2pdiloco_daemon.training.learner.supervision.learner import Snapshot

Expected = (OSError, TimeoutError, P2PDilocoError)
"""The errors of networks, peers and disks, which a handler turns into events."""

HeldOutLoss = Callable[[Sequence[Vector]], Awaitable[HeldOutScore | None]]
"""Evaluates the model that has these anchors, one per fragment. It returns None if this node cannot
evaluate, and raises `Expected` errors."""


class LearnerCommands(Protocol):
    """The shell's commands to a learner; see
    `p2pdiloco_daemon.training.learner.supervision.learner.Learner`."""

    def install(self, fragment: int, version: int, values: Vector) -> bool: ...
    def rebase(
        self, fragment: int, version: int, start: Weights, keep: float, offered: Snapshot | None
    ) -> bool: ...
    def follow(self, step: int) -> None: ...
    def amend(self, amendment: Amendment) -> None: ...
    def steer(self, rate_factor: float, batch_factor: int) -> None: ...
    def deal(self, spans: Sequence[Span]) -> None: ...
    def limit(self, tokens: int | None) -> None: ...
    def pause(self) -> None: ...
    def resume(self) -> None: ...
    def last_snapshot(self, fragment: int, base_version: int) -> Snapshot | None: ...
    def snapshot(self, fragment: int, base_version: int, *, hold: bool = False) -> int: ...
    def end_round(self, fragment: int, version: int, base: Vector, share: float) -> bool: ...
    def blend(self, fragment: int, version: int, change: Vector) -> bool: ...
    async def held_out_score(self, anchors: Sequence[Vector]) -> HeldOutScore | None: ...


class Shell(Protocol):
    """The shell as its handlers see it. `node_shell.NodeShell` implements and documents it."""

    node: Node
    storage: NodeStorage
    exchange: Exchange
    learner: LearnerCommands | None
    held_out_loss: HeldOutLoss
    processed_per_target: float | None

    def post(self, event: events.Event) -> None: ...
    def start(self, work: Coroutine[Any, Any, None], name: str) -> None: ...
    def report_damage(self, error: BaseException) -> None: ...
    def merged(self) -> None: ...


def reason_of(error: BaseException) -> str:
    """Returns an error's message, or else its type, shortened to 180 characters for an event."""
    text = str(error) or type(error).__name__
    return text if len(text) <= 180 else text[:177] + "..."
