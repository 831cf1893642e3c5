"""Selects the episodes to train on, and packs them into tensors.

An episode is too old if one of its tokens was chosen by a policy more than `lag_max` versions
behind. That allowance is for stragglers, whose tokens the importance ratio corrects (losses.py). A
group whose rewards are all equal has no advantages, and is left out, as in DAPO.

Shapes: B episodes, T tokens of the longest of them.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.losses import Totals, Variant, advantages


@dataclass(frozen=True, slots=True)
class Weighted:
    """An episode and its advantage in its group."""

    episode: Episode
    advantage: float


@dataclass(slots=True)
class Selection:
    """The episodes that a step learns from, and those that it leaves out."""

    chosen: list[Weighted] = field(default_factory=list)
    num_too_old: int = 0
    alike: list[Episode] = field(default_factory=list)
    """Episodes of groups whose rewards are all equal, including groups of one, and failed ones."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The tensors of one forward pass. Rows are padded at the end with token 0."""

    tokens_BT: Tensor
    """The tokens, as int64."""
    behaviour_BT: Tensor
    """The log-probabilities at sampling, as float32. They are 0 for tokens that were not
    generated."""
    mask_BT: Tensor
    """A float32 mask that is 1 where the policy chose the token."""
    advantages_B: Tensor


def select(
    groups: Iterable[Sequence[Episode]], version: int, lag_max: int, variant: Variant
) -> Selection:
    """Selects the episodes to train on; `version` is the learner's policy version. Groups may be
    incomplete."""
    selection = Selection()
    for group in groups:
        fresh = [episode for episode in group if version - episode.oldest_version <= lag_max]
        selection.num_too_old += len(group) - len(fresh)
        selection.alike += [episode for episode in fresh if episode.has_failed]
        fresh = [episode for episode in fresh if not episode.has_failed]
        weights = advantages([e.reward for e in fresh], variant) if fresh else []
        if not any(weights):
            selection.alike += fresh
            continue
        selection.chosen += [Weighted(e, w) for e, w in zip(fresh, weights, strict=True)]
    return selection


def totals_of(chosen: Sequence[Weighted], num_tokens_max: int) -> Totals:
    """Returns the totals; `num_tokens_max` is the most that one trajectory may generate."""
    num_tokens = sum(weighted.episode.num_generated for weighted in chosen)
    return Totals(len(chosen), num_tokens, num_tokens_max)


def batches_by_prompt(chosen: Sequence[Weighted], num_tokens_max: int) -> Iterator[Batch]:
    """Like `batches`, but all episodes of a batch share a prompt, which is then computed once."""
    by_prompt: defaultdict[tuple[int, ...], list[Weighted]] = defaultdict(list)
    for weighted in chosen:
        by_prompt[weighted.episode.tokens[: weighted.episode.answers[0].start]].append(weighted)
    for group in by_prompt.values():
        yield from batches(group, num_tokens_max)


def batches(chosen: Sequence[Weighted], num_tokens_max: int) -> Iterator[Batch]:
    """Batches episodes of similar length within a token limit that includes padding. A longer
    episode gets a batch of its own."""
    part: list[Weighted] = []
    for weighted in sorted(chosen, key=lambda w: len(w.episode.tokens)):
        if part and len(weighted.episode.tokens) * (len(part) + 1) > num_tokens_max:
            yield _batch(part)
            part = []
        part.append(weighted)
    if part:
        yield _batch(part)


def _batch(part: Sequence[Weighted]) -> Batch:
    shape = len(part), max(len(weighted.episode.tokens) for weighted in part)
    tokens_BT = torch.zeros(shape, dtype=torch.int64)
    behaviour_BT = torch.zeros(shape)
    mask_BT = torch.zeros(shape)
    for row, weighted in enumerate(part):
        episode = weighted.episode
        tokens_BT[row, : len(episode.tokens)] = torch.tensor(episode.tokens)
        for answer in episode.answers:
            behaviour_BT[row, answer.start : answer.end] = torch.tensor(answer.logprobs)
            mask_BT[row, answer.start : answer.end] = 1.0
    return Batch(
        tokens_BT, behaviour_BT, mask_BT, torch.tensor([weighted.advantage for weighted in part])
    )
