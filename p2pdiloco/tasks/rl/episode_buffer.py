"""Holds a step's episodes at the dispatcher.

Episodes stay packed, because they are many and are forwarded unchanged. `checks.py` checks them,
and `dispatch/placement.py` decides what is generated next.
"""

from dataclasses import dataclass, replace

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.assignment import index_of
from p2pdiloco.tasks.rl.dispatch.turns import Step, TurnId
from p2pdiloco.tasks.rl.episodes import Episode, unpack


class OtherHistory(PeerError):
    """A worker's turn continues a different history from the one that the dispatcher has."""


@dataclass(frozen=True, slots=True)
class Grown:
    """An episode that a worker has extended by one turn. `data` is its packed form."""

    episode: Episode
    data: bytes
    is_ended: bool

    @property
    def num_turns(self) -> int:
        return len(self.episode.answers)

    @property
    def num_tokens(self) -> int:
        return len(self.episode.tokens)


@dataclass(slots=True)
class _TrajectoryProgress:
    """One trajectory's turns so far."""

    data: bytes = b""
    num_turns: int = 0
    holder: PeerId | None = None
    is_ended: bool = False


class EpisodeBuffer:
    """One step's episodes, changed only by `take`."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self._progress = [_TrajectoryProgress() for _ in range(step.num_trajectories)]

    def history(self, turn: TurnId) -> bytes | None:
        """Returns the packed episode before this turn, or None if another turn is next."""
        progress = self._of(turn.trajectory)
        is_next = progress.num_turns == turn.turn and not progress.is_ended
        return progress.data if is_next else None

    def holder(self, trajectory: int) -> PeerId | None:
        """Returns the worker that probably holds the whole trajectory."""
        return self._of(trajectory).holder

    def take(self, grown: Grown, holder: PeerId) -> None:
        """Stores a trajectory's newest turn with all before it. `holder` has sent it."""
        self._progress[index_of(grown.episode.trajectory)] = _TrajectoryProgress(
            grown.data, grown.num_turns, holder, grown.is_ended
        )

    def ended(self) -> dict[int, list[bytes]]:
        """Returns the finished episodes by group."""
        groups: dict[int, list[bytes]] = {}
        for index, progress in enumerate(self._progress):
            if progress.is_ended:
                groups.setdefault(index // self._step.group_size, []).append(progress.data)
        return groups

    def _of(self, trajectory: int) -> _TrajectoryProgress:
        return self._progress[index_of(trajectory)]


def grown(history: bytes, data: bytes, turn: TurnId, *, is_ended: bool) -> Grown:
    """Unpacks an episode. Raises PeerError unless it extends `history` by exactly `turn`."""
    episode = unpack(data)
    expected = (turn.step, turn.trajectory, turn.turn + 1)
    if (episode.step, episode.trajectory, len(episode.answers)) != expected:
        raise PeerError(
            f"asked for {turn}, got {len(episode.answers)} turns of trajectory"
            f" {episode.trajectory} of step {episode.step}"
        )
    if history:
        before = unpack(history)
        begins = until(episode, turn.turn)
        if (begins.tokens, begins.answers) != (before.tokens, before.answers):
            raise OtherHistory(f"the answer to {turn} does not begin with what was before it")
    return Grown(episode, data, is_ended)


def until(episode: Episode, num_turns: int) -> Episode:
    """Truncates an episode to `num_turns` >= 1 turns, with the environment's last reply."""
    if num_turns == len(episode.answers):
        return episode
    return replace(
        episode,
        tokens=episode.tokens[: episode.answers[num_turns].start],
        answers=episode.answers[:num_turns],
        reward=0.0,
        is_cut=False,
        has_failed=False,
        scores=(),
    )
