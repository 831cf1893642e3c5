"""A learner's queue of shares. A share is the learner's portion of one step's episodes.

A share of step s waits for model version s, and is dropped after version s + `lag_max`. Each share
is split into H *parts*, one for each inner step, even if it is empty or all its rewards are equal.
A swarm without a learning signal would otherwise never reach its next merge.

The dispatcher may make a step several times as large as the smallest one. That factor is the step's
*growth*. A part then has that many minibatches, so that an update keeps its size.

Only the tokens of episodes with a reward count as progress. A share without any counts as a single
token, because a round needs tokens, and the step's rewards may all have been lost on their way.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise, zip_longest
from statistics import fmean

from p2pdiloco.tasks.rl.assignment import group_of
from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.gradient import Gradient
from p2pdiloco.tasks.rl.losses import Variant, advantages
from p2pdiloco.tasks.rl.packing import Weighted, select

SHARES_MAX = 8
"""The queue drops its oldest share beyond this length, which only repeated dispatches reach."""


@dataclass(frozen=True, slots=True)
class ShareResult:
    """The statistics of a finished or dropped share."""

    step: int
    num_episodes: int
    num_learnt_from: int
    """Episodes that contributed to a gradient."""
    num_dropped: int
    """Episodes that were too stale to train on."""
    reward: float
    """The mean over the episodes that have one; 0 if all have failed."""
    drift: float
    """The distance between the trained policy and the sampling policy (losses.py)."""
    loss: float
    """The mean over the updates."""
    num_failed: int = 0
    """Episodes whose environment gave no result."""
    num_cut: int = 0
    num_tokens: int = 0
    """Generated tokens. This field and the following ones leave out the failed episodes."""
    num_groups: int = 0
    num_groups_alike: int = 0
    """Groups whose rewards are all equal."""
    scores: tuple[float | None, ...] = ()
    """The mean of each reward function, or None if it gave nothing."""
    mismatch: float = 0.0
    """The drift of a first step on the very weights that generated the share, which only rounding
    should cause. It is 0 if the learner's weights had changed by then."""


@dataclass(frozen=True, slots=True)
class Part:
    """The episodes of one inner step."""

    chosen: Sequence[Weighted]
    """The episodes to train on, with their advantages."""
    alike: Sequence[Episode]
    """Episodes of groups with equal rewards, and failed ones, which yield no gradient."""
    share_size: int = 0
    """The number of episodes in all parts of its share."""
    num_tokens_min: int = 0
    growth: int = 1
    """The step's size, as a multiple of the smallest step."""

    @property
    def minibatches(self) -> list[Sequence[Weighted]]:
        """The episodes of each update. There are fewer updates rather than empty ones."""
        num = min(self.growth, len(self.chosen))
        ends = [len(self.chosen) * n // num for n in range(1, num + 1)]
        return [self.chosen[start:end] for start, end in pairwise([0, *ends])]

    @property
    def num_tokens(self) -> int:
        """The number of generated tokens in the episodes that have a reward."""
        episodes = [*(weighted.episode for weighted in self.chosen), *self.alike]
        num_tokens = sum(episode.num_generated for episode in episodes if not episode.has_failed)
        return max(self.num_tokens_min, num_tokens)


@dataclass(slots=True, eq=False)
class _Share:
    """A queued share, and the progress of training on it."""

    step: int
    episodes: Sequence[Episode]
    growth: int
    parts: deque[Part] | None = None
    """The remaining parts, or None before the share's first step."""
    gradients: list[Gradient] = field(default_factory=list)
    num_stepped: int = 0
    """Episodes in the parts that have been processed."""
    mismatch: float = 0.0

    def result(self, groups: Iterable[Sequence[Episode]]) -> ShareResult:
        num_tokens = sum(gradient.num_tokens for gradient in self.gradients)
        drifts = sum(gradient.drift * gradient.num_tokens for gradient in self.gradients)
        losses = [gradient.loss for gradient in self.gradients]
        scored = [episode for episode in self.episodes if not episode.has_failed]
        rewards = [episode.reward for episode in scored]
        by_group = [[e.reward for e in group if not e.has_failed] for group in groups]
        are_alike = [not any(advantages(each, "grpo")) for each in by_group if each]
        columns = zip_longest(*(episode.scores for episode in scored))
        scores = [[score for score in column if score is not None] for column in columns]
        return ShareResult(
            step=self.step,
            num_episodes=len(self.episodes),
            num_learnt_from=sum(gradient.num_episodes for gradient in self.gradients),
            num_dropped=len(self.episodes) - self.num_stepped,
            reward=fmean(rewards or [0.0]),
            drift=drifts / max(1, num_tokens),
            loss=fmean(losses) if losses else 0.0,
            num_failed=len(self.episodes) - len(rewards),
            num_cut=sum(episode.is_cut for episode in scored),
            num_tokens=sum(episode.num_generated for episode in scored),
            num_groups=len(are_alike),
            num_groups_alike=sum(are_alike),
            scores=tuple(fmean(each) if each else None for each in scores),
            mismatch=self.mismatch,
        )


class Shares:
    """A first-in, first-out queue of shares. `inner_steps` is H.

    Each part has some episodes of every group. With `keeps_groups`, it spans as few groups as
    possible instead.
    """

    def __init__(
        self,
        inner_steps: int,
        group_size: int,
        lag_max: int,
        variant: Variant,
        *,
        keeps_groups: bool = False,
    ) -> None:
        self._keeps_groups = keeps_groups
        self._inner_steps = inner_steps
        self._group_size = group_size
        self._lag_max = lag_max
        self._variant: Variant = variant
        self._version: int | None = None
        self._has_learnt = False
        """Whether the weights have changed since that version was received."""
        self._shares: deque[_Share] = deque()
        self._seen: dict[int, set[int]] = {}
        """The trajectories received for each step, so that none is trained on twice."""
        self._ended: list[_Share] = []

    def add(self, step: int, episodes: Iterable[Episode], growth: int = 1) -> None:
        """Queues a share without the episodes seen before. A step may have several shares."""
        share = list(episodes)
        seen = self._seen.setdefault(step, set())
        new = [episode for episode in share if episode.trajectory not in seen]
        seen.update(episode.trajectory for episode in new)
        if share and not new:
            return
        self._shares.append(_Share(step, new, growth))
        if len(self._shares) > SHARES_MAX:
            self._ended.append(self._shares.popleft())

    def set_version(self, version: int) -> None:
        """Records that the learner has received this version of the model. After a rollback or a
        change of lineage, steps come again with new episodes."""
        if self._version is not None and version <= self._version:
            self._seen.clear()
            if version < self._version:
                self._shares = deque(share for share in self._shares if share.step <= version)
        self._version = version
        self._has_learnt = False
        self._drop_old()

    @property
    def version(self) -> int | None:
        """The model version that the learner received last."""
        return self._version

    @property
    def has_part(self) -> bool:
        return self._next() is not None

    def take(self) -> Part:
        """Returns the next part. The caller then calls `record_step`."""
        share = self._next()
        assert share and self._version is not None, "there is no part"
        if share.parts is None:
            share.parts = deque(self._split(share, self._version))
        return share.parts.popleft()

    def record_step(self, part: Part, gradients: Sequence[Gradient]) -> None:
        """Records the step on the part that was taken last, with the gradients that it applied."""
        share = self._next()
        assert share and share.parts is not None, "no part was taken"
        share.num_stepped += len(part.chosen) + len(part.alike)
        if gradients:
            if share.step == self._version and not self._has_learnt:
                share.mismatch = gradients[0].drift
            self._has_learnt = True
            share.gradients += gradients
        if not share.parts:
            self._shares.remove(share)
            self._ended.append(share)

    def take_ended(self) -> list[ShareResult]:
        """Returns the results of the non-empty shares that ended since the last call."""
        # Stale shares are dropped here and not in `add`, since a share that looks stale may arrive
        # just before a rollback to its version.
        self._drop_old()
        ended = self._ended
        self._ended = []
        return [share.result(self._groups(share)) for share in ended if share.episodes]

    def _next(self) -> _Share | None:
        version = self._version
        if version is None:
            return None
        usable = range(version - self._lag_max, version + 1)
        return next((share for share in self._shares if share.step in usable), None)

    def _drop_old(self) -> None:
        if self._version is None:
            return
        oldest = self._version - self._lag_max
        self._ended += [share for share in self._shares if share.step < oldest]
        self._shares = deque(share for share in self._shares if share.step >= oldest)
        self._seen = {step: seen for step, seen in self._seen.items() if step >= oldest}

    def _split(self, share: _Share, version: int) -> Iterator[Part]:
        selection = select(self._groups(share), version, self._lag_max, self._variant)
        is_lost = bool(share.episodes) and all(episode.has_failed for episode in share.episodes)
        for index in range(self._inner_steps):
            # The episodes are ordered by group, so a stride mixes the groups and a span keeps them.
            stride = slice(index, None, self._inner_steps)
            start = len(selection.chosen) * index // self._inner_steps
            end = len(selection.chosen) * (index + 1) // self._inner_steps
            chosen = selection.chosen[start:end] if self._keeps_groups else selection.chosen[stride]
            num_tokens_min = 1 if is_lost and index == 0 else 0
            yield Part(
                chosen, selection.alike[stride], len(share.episodes), num_tokens_min, share.growth
            )

    def _groups(self, share: _Share) -> Iterator[list[Episode]]:
        ordered = sorted(share.episodes, key=lambda episode: episode.trajectory)
        for _, group in groupby(ordered, key=lambda e: group_of(e.trajectory, self._group_size)):
            yield list(group)
