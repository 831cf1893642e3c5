"""Keeps a worker's results of this step, for a dispatcher that takes over."""

from collections import OrderedDict

from p2pdiloco.protocol.wire import HELD_MAX
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, TurnId
from p2pdiloco_daemon.training.rl.worker.interface import (
    Played,
)

HELD_BYTES_MAX = 64 << 20
"""The limit on held results, about an hour of a small model's episodes. The oldest are evicted."""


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
