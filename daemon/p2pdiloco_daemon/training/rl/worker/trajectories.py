"""The daemon's side of the RL work in its rollout worker.

A trajectory is one attempt at a task, and each of its *turns* generates one answer. The dispatcher,
which may be this node or a peer, hands out the turns. Each becomes a numbered command to the
worker, whose reply carries the same number. A turn's *history* is its packed trajectory so far.

The last result of each trajectory is held until the weights change. The dispatcher then need not
send the history again, and a dispatcher that takes over can collect the results. Callers that ask
for the same turn share one request, which is cancelled when the last of them leaves.
"""

import asyncio
from abc import abstractmethod
from array import array
from collections import OrderedDict
from dataclasses import dataclass
from itertools import count

from p2pdiloco.spec.rl import HELD_MAX, ROWS_MAX
from p2pdiloco.tasks.rl.dispatch.placement import QUEUED_PER_ROW
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, Load, TurnId
from p2pdiloco_daemon.system.processes.channel import MESSAGE_BYTES_MAX
from p2pdiloco_daemon.system.processes.child import Child
from p2pdiloco_daemon.training.rl.worker import messages
from p2pdiloco_daemon.training.rl.worker.interface import (
    Played,
    RolloutsBusy,
    TurnRefused,
    Worker,
    WorkerLoad,
)
from p2pdiloco_daemon.training.rl.worker.messages import (
    Cancel,
    Command,
    DraftFrom,
    Evaluate,
    Evaluated,
    Installed,
    Play,
    RequestRefused,
    Speeds,
)

TURNS_MAX = QUEUED_PER_ROW * ROWS_MAX
"""The limit on running and queued turns, which matches the dispatcher's."""
HISTORY_BYTES_MAX = MESSAGE_BYTES_MAX - 1024
"""A history, like an episode, travels to the worker in one frame."""
UNSENT_BYTES_MAX = 8 << 20
"""The limit on commands that the worker has not read, including those of withdrawn turns."""

_Reply = messages.TurnPlayed | Evaluated | RequestRefused

HELD_BYTES_MAX = 64 << 20
"""The limit on held results, about an hour of a small model's episodes. The oldest are evicted."""


@dataclass(eq=False, slots=True)
class _PendingTurn:
    """A turn in progress, shared by all callers with the same turn and history."""

    number: int
    turn: TurnId
    history: bytes
    reply: asyncio.Future[_Reply]
    num_waiters: int = 0
    is_dispatched: bool = False
    """Whether the dispatcher is among the callers."""


class LocalWorker(Worker):
    """Sends turns to the rollout worker. The subclass `Rollouts` supervises it."""

    def __init__(self) -> None:
        self.version: int | None = None
        """The policy version of the running worker; None until it has weights."""
        self._ids = count(1)
        self._waiting: dict[int, asyncio.Future[_Reply]] = {}
        self._playing: list[_PendingTurn] = []
        self._held = HeldTurns()
        self._held_version: int | None = None
        """The policy version of `_held`, or None if that policy is no longer valid. The held turns
        and their version outlast a restart of the worker."""
        self._speeds: Speeds | None = None

    @abstractmethod
    def _serving_child(self) -> Child[Command]:
        """Returns the worker, or raises RolloutsBusy."""

    @property
    def is_ready(self) -> bool:
        """Whether the worker has weights that are still valid, and has reported its speeds."""
        return None not in (self.version, self._held_version, self._speeds)

    @property
    def num_unsent(self) -> int:
        """Bytes of commands that the worker has not read yet."""
        return 0 if self.version is None else self._serving_child().num_unsent

    async def load(self) -> WorkerLoad:
        if not self.is_ready:
            raise RolloutsBusy("our own worker has no policy yet")
        speeds = self._speeds
        assert speeds and self.version is not None
        load = Load(
            num_rows=speeds.num_rows,
            cache_tokens=speeds.cache_tokens,
            prefill_tokens_per_s=speeds.prefill_tokens_per_s,
            token_s=tuple(zip(array("i", speeds.batches), array("f", speeds.token_s), strict=True)),
            held=self._held.all(),
            row_tokens=speeds.row_tokens,
        )
        return WorkerLoad(self.version, load)

    async def held(self, step: int, trajectory: int) -> Played:
        if played := self._held.of(step, trajectory):
            return played
        raise RolloutsBusy("our own worker does not hold it any more")

    async def play(self, turn: TurnId, history: bytes, *, dispatched: bool = True) -> Played:
        """Plays a turn. `dispatched` says that the caller is the step's dispatcher.

        Only `dispatched` turns read and update the held turns. Otherwise any peer could plant a
        forged history, which the dispatcher's next turn would continue.
        """
        if dispatched:
            history = history or self._held.history_of(turn)
        playing = self._playing_of(turn, history) or self._begin(turn, history)
        if dispatched:
            self._held.begins(turn)
            playing.is_dispatched = True
        playing.num_waiters += 1
        try:
            # The shield keeps one caller's cancellation from reaching the other callers.
            reply = await asyncio.shield(playing.reply)
        finally:
            playing.num_waiters -= 1
            if not playing.num_waiters:
                self._playing.remove(playing)
                self._cancel(playing.number)
        if isinstance(reply, messages.TurnPlayed):
            return _played(turn, reply)
        raise _refusal(reply)

    def draft_from(self, episode: bytes) -> None:
        """Offers a peer's episode to the drafter, unless the worker is down or behind."""
        is_behind = self.num_unsent > UNSENT_BYTES_MAX // 2  # The rest is left for turns.
        if self.is_ready and not is_behind and len(episode) <= HISTORY_BYTES_MAX:
            self._serving_child().send(DraftFrom(episode))

    async def _evaluate(self) -> Evaluated:
        """Has the worker play the held-out tasks. Raises RolloutsBusy or TurnRefused."""
        worker = self._serving_child()
        number, future = self._new_request()
        worker.send(Evaluate(number))
        try:
            reply = await future
        finally:
            self._cancel(number)
        if not isinstance(reply, Evaluated):
            raise _refusal(reply)
        return reply

    def _on_message(self, message: messages.Message) -> None:
        """Handles a message from the worker that concerns turns or the policy version."""
        match message:
            case messages.TurnPlayed() | Evaluated() | RequestRefused() if (
                message.id in self._waiting
            ):
                self._resolve(message)
            case Installed():
                if message.version != self._held_version:
                    self._held.clear()
                self.version = message.version
                self._held_version = message.version
            case Speeds():
                self._speeds = message
            case _:
                pass

    def _invalidate(self) -> None:
        """Drops the held turns and reports no load until the next policy is installed."""
        self._held_version = None
        self._held.clear()

    def _fail_pending(self, reason: str) -> None:
        """Fails all requests after the worker has exited. Held turns are kept."""
        self.version = None
        self._speeds = None
        for number in list(self._waiting):
            self._resolve(RequestRefused(number, reason, is_busy=True))

    def _resolve(self, reply: _Reply) -> None:
        if isinstance(reply, messages.TurnPlayed):
            playing = next(p for p in self._playing if p.number == reply.id)
            if playing.is_dispatched:
                self._held.keep(_played(playing.turn, reply))
        future = self._waiting.pop(reply.id)
        if not future.done():  # The caller may just have been cancelled.
            future.set_result(reply)

    def _playing_of(self, turn: TurnId, history: bytes) -> _PendingTurn | None:
        return next((p for p in self._playing if p.turn == turn and p.history == history), None)

    def _begin(self, turn: TurnId, history: bytes) -> _PendingTurn:
        worker = self._serving_child()
        if len(self._playing) >= TURNS_MAX:
            raise RolloutsBusy(f"{len(self._playing)} turns are in work; ask again later")
        if worker.num_unsent > UNSENT_BYTES_MAX:
            raise RolloutsBusy("the worker has not read all that it was asked; ask again later")
        if len(history) > HISTORY_BYTES_MAX:
            raise TurnRefused(
                f"a history of {len(history)} bytes; at most {HISTORY_BYTES_MAX} are read"
            )
        number, reply = self._new_request()
        worker.send(Play(number, turn.step, turn.trajectory, turn.turn, history))
        playing = _PendingTurn(number, turn, history, reply)
        self._playing.append(playing)
        return playing

    def _new_request(self) -> tuple[int, asyncio.Future[_Reply]]:
        number = next(self._ids)
        future: asyncio.Future[_Reply] = asyncio.get_running_loop().create_future()
        self._waiting[number] = future
        return number, future

    def _cancel(self, number: int) -> None:
        """Cancels a request in the worker, unless it has been answered already."""
        if self._waiting.pop(number, None):
            self._serving_child().send(Cancel(number))


class HeldTurns:
    """Holds the last result of each trajectory, within `HELD_MAX` and `HELD_BYTES_MAX`."""

    def __init__(self) -> None:
        self._played: OrderedDict[int, Played] = OrderedDict()
        """Keyed by trajectory."""
        self._num_bytes = 0

    def all(self) -> tuple[Held, ...]:
        return tuple(played.held for played in self._played.values())

    def of(self, step: int, trajectory: int) -> Played | None:
        played = self._played.get(trajectory)
        return played if played and played.held.turn.step == step else None

    def history_of(self, turn: TurnId) -> bytes:
        """Returns the episode that this turn continues, or empty bytes if it is not held."""
        played = self.of(turn.step, turn.trajectory)
        is_next = played and played.held.turn == turn and played.held.holding is Holding.READY
        return played.episode if played and is_next else b""

    def begins(self, turn: TurnId) -> None:
        """Drops the earlier result of a turn that is requested again."""
        played = self._played.get(turn.trajectory)
        if played and (played.held.turn > turn or played.held.holding is Holding.ENDED):
            self._forget(turn.trajectory)

    def keep(self, played: Played) -> None:
        trajectory = played.held.turn.trajectory
        self._forget(trajectory)
        self._played[trajectory] = played
        self._num_bytes += len(played.episode)
        while len(self._played) > HELD_MAX or self._num_bytes > HELD_BYTES_MAX:
            self._forget(next(iter(self._played)))

    def clear(self) -> None:
        self._played.clear()
        self._num_bytes = 0

    def _forget(self, trajectory: int) -> None:
        if played := self._played.pop(trajectory, None):
            self._num_bytes -= len(played.episode)


def _played(turn: TurnId, reply: messages.TurnPlayed) -> Played:
    holding = Holding.ENDED if reply.has_ended else Holding.READY
    now = TurnId(turn.step, turn.trajectory, reply.turn)
    return Played(Held(now, holding, reply.num_tokens), reply.num_reused, reply.episode)


def _refusal(reply: _Reply) -> RolloutsBusy | TurnRefused:
    assert isinstance(reply, RequestRefused)
    return RolloutsBusy(reply.reason) if reply.is_busy else TurnRefused(reply.reason)
