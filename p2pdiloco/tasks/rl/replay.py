"""Verifies with one prefill that the policy chose an episode's tokens.

Each token and log-probability must match the policy of its version under the assigned noise. Noise
is a pure function (rollout/sampling.py), so almost every position has one valid token. A near tie
in float32 is decided in float64, as in the engine (verify.py); a near tie there passes. `checks.py`
states what both checks prove together.
"""

import random
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.rollout.sampling import decide, noise_key
from p2pdiloco.rollout.verify import canonical_logits, plain_logits
from p2pdiloco.tasks.rl.checks import Reason, Refusal, Rulebook
from p2pdiloco.tasks.rl.episodes import Episode

LOGPROB_TOLERANCE = 1e-2
"""Float32 on other hardware differs by far less than this, and another policy by more."""
AGREEMENT = 1e-5
"""A generous bound on the difference between two machines' float64 logits (verify.py)."""
PLACES_AT_ONCE = 256
"""Positions checked together; each takes several vocabulary-sized rows."""
VERDICTS_MAX = 8
"""The limit on float64 passes per episode and policy, which bounds the cost of a check."""


def replay(
    episode: Episode,
    rules: Rulebook,
    models: Mapping[int, PreTrainedModel],
    margin: float,
) -> Refusal | None:
    """None if all tokens of these versions are what the policy chooses. Tokens of other versions
    are not looked at. `margin` is what float32 logits may be wrong by (`Referee.margin`).
    """
    for version, model in models.items():
        chosen = [(p, logprob) for p, logprob, of in episode.chosen() if of == version]
        if chosen and (refusal := _replay(episode, rules, model, chosen, margin)):
            return refusal
    return None


def sampled(episodes: Iterable[Episode], share: float, rng: random.Random) -> list[Episode]:
    """Samples the episodes to replay. Peers must not be able to predict `rng`."""
    return [episode for episode in episodes if rng.random() < share]


@torch.inference_mode()
def _replay(
    episode: Episode,
    rules: Rulebook,
    model: PreTrainedModel,
    chosen: Sequence[tuple[int, float]],
    margin: float,
) -> Refusal | None:
    logits_TV = plain_logits(model, episode.tokens[: chosen[-1][0]])
    sampling = rules.policy.sampling(rules.tasks)
    name = rules.tasks.noise_name(episode.trajectory)
    wrong: list[Refusal] = []
    open_places: list[tuple[int, int]] = []
    for first in range(0, len(chosen), PLACES_AT_ONCE):
        places = chosen[first : first + PLACES_AT_ONCE]
        positions = [position for position, _logprob in places]
        logits_NV = logits_TV[[p - 1 for p in positions]]
        keys = [noise_key(sampling.seed, name, position) for position in positions]
        choices = decide(logits_NV, [sampling] * len(keys), keys, margin)
        for position, key, choice in zip(positions, keys, choices, strict=True):
            if not choice.certain:
                open_places.append((position, key))
            elif choice.token != episode.tokens[position]:
                wrong.append(Refusal(Reason.WRONG_TOKEN, position))
        divisor = sampling.temperature or 1.0
        wrong += _wrong_logprobs(episode, places, logits_NV, divisor, margin)
    for position, key in open_places[:VERDICTS_MAX]:
        exact_1V = canonical_logits(model, episode.tokens[:position], num_last=1)
        [verdict] = decide(exact_1V, [sampling], [key], AGREEMENT)
        if verdict.certain and verdict.token != episode.tokens[position]:
            wrong.append(Refusal(Reason.WRONG_TOKEN, position))
    return min(wrong, key=lambda refusal: refusal.position, default=None)


def _wrong_logprobs(
    episode: Episode,
    chosen: Sequence[tuple[int, float]],
    logits_NV: Tensor,
    divisor: float,
    margin: float,
) -> Iterator[Refusal]:
    tokens = [episode.tokens[position] for position, _claimed in chosen]
    tokens_N1 = torch.tensor(tokens, device=logits_NV.device)[:, None]
    logprobs_N = (logits_NV.double() / divisor).log_softmax(dim=1).gather(1, tokens_N1)[:, 0]
    tolerance = LOGPROB_TOLERANCE + 2 * margin / divisor
    for (position, claimed), logprob in zip(chosen, logprobs_N.tolist(), strict=True):
        if abs(claimed - logprob) > tolerance:
            yield Refusal(Reason.WRONG_LOGPROB, position)
