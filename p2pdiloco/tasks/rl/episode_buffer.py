"""Holds a step's episodes at the dispatcher, with the sender of each turn.

Episodes stay packed, because they are many and are forwarded unchanged. `checks.py` verifies them,
and `dispatch/placement.py` decides what is generated next.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.assignment import index_of
from p2pdiloco.tasks.rl.dispatch.turns import Step, TurnId
from p2pdiloco.tasks.rl.episodes import Episode, pack, unpack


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

    def as_failed(self) -> Grown:
        """Ends the episode with its last answer, as one whose environment gave no result."""
        tokens = self.episode.tokens[: self.episode.answers[-1].end]
        episode = replace(
            self.episode, tokens=tokens, reward=0.0, is_cut=False, has_failed=True, scores=()
        )
        return Grown(episode, pack(episode), True)


@dataclass(slots=True)
class _TrajectoryProgress:
    """One trajectory's turns so far.

    `givers` has the sender of each turn in `data`, or None for a turn that was taken over from a
    previous dispatcher.
    """

    data: bytes = b""
    num_tokens: int = 0
    givers: list[PeerId | None] = field(default_factory=list)
    holder: PeerId | None = None
    is_ended: bool = False
    has_reward: bool = False


class EpisodeBuffer:
    """One step's episodes, changed only by `take`, `found` and `revoke`."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self._progress = [_TrajectoryProgress() for _ in range(step.num_trajectories)]

    @property
    def has_reward(self) -> bool:
        """Whether any episode has ended with a reward."""
        return any(progress.is_ended and progress.has_reward for progress in self._progress)

    def history(self, turn: TurnId) -> bytes | None:
        """Returns the packed episode before this turn, or None if another turn is next."""
        progress = self._of(turn.trajectory)
        is_next = len(progress.givers) == turn.turn and not progress.is_ended
        return progress.data if is_next else None

    def holder(self, trajectory: int) -> PeerId | None:
        """Returns the worker that probably holds the whole trajectory."""
        return self._of(trajectory).holder

    def givers(self, trajectory: int) -> Sequence[PeerId | None]:
        """Returns the sender of each turn; None for those that were `found`."""
        return tuple(self._of(trajectory).givers)

    def take(self, grown: Grown, giver: PeerId) -> bool:
        """Appends a turn. Returns False if it is a duplicate, or its history was revoked."""
        progress = self._of(grown.episode.trajectory)
        if progress.is_ended or len(progress.givers) != grown.num_turns - 1:
            return False
        self._put(progress, grown, [*progress.givers, giver], giver)
        return True

    def found(self, grown: Grown, holder: PeerId) -> None:
        """Stores an episode that a worker holds from a previous dispatcher; senders are unknown."""
        self._put(self._of(grown.episode.trajectory), grown, [None] * grown.num_turns, holder)

    def revoke(self, giver: PeerId | None) -> Iterator[tuple[TurnId, int]]:
        """Drops a sender's turns, and all turns after them.

        None selects the turns that were `found`.

        Yields the next turn and the remaining length of each affected trajectory.
        """
        for index, progress in enumerate(self._progress):
            if giver not in progress.givers:
                continue
            num_left = progress.givers.index(giver)
            progress.is_ended = False
            progress.holder = None
            progress.givers = progress.givers[:num_left]
            if num_left:
                left = until(unpack(progress.data), num_left)
                progress.data = pack(left)
                progress.num_tokens = len(left.tokens)
            else:
                group = index // self._step.group_size
                progress.data = b""
                progress.num_tokens = self._step.prompt_tokens[group]
            yield self._step.turn_id(index, num_left), progress.num_tokens

    def ended(self) -> dict[int, list[bytes]]:
        """Returns the finished episodes by group."""
        groups: dict[int, list[bytes]] = {}
        for index, progress in enumerate(self._progress):
            if progress.is_ended:
                groups.setdefault(index // self._step.group_size, []).append(progress.data)
        return groups

    def _of(self, trajectory: int) -> _TrajectoryProgress:
        return self._progress[index_of(trajectory)]

    @staticmethod
    def _put(
        progress: _TrajectoryProgress, grown: Grown, givers: list[PeerId | None], holder: PeerId
    ) -> None:
        progress.data = grown.data
        progress.num_tokens = grown.num_tokens
        progress.holder = holder
        progress.givers = givers
        progress.is_ended = grown.is_ended
        progress.has_reward = not grown.episode.has_failed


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
