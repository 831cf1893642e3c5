"""Verifies with one prefill that the policy chose an episode's tokens.

Noise is a pure function (rollout/sampling.py), so the verifier can apply the sampling rule to its
own logits. `checks.py` states what both checks prove together.

A tolerant replay measures how far each token falls short, and `tolerance.py` judges that. The
verifier may have any precision.

In an exact replay, each token and log-probability must match. A near tie in float32 is decided in
float64, as in the engine (`rollout/verify.py`). A token passes if it is a near tie even in float64,
or if `VERDICTS_MAX` near ties come before it.

In a mixture of experts, honest machines may choose different experts near a tie
(rollout/routing.py). A token at such a position passes, and later tokens are checked with a wide
margin.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.experts import expert_modules
from p2pdiloco.rollout.routing import RouterTies
from p2pdiloco.rollout.sampling import Sampling, compare, decide, noise_key
from p2pdiloco.rollout.verify import canonical_logits_at, logits_in_chunks
from p2pdiloco.tasks.rl import tolerance
from p2pdiloco.tasks.rl.checks import Reason, Refusal, RolloutConfig
from p2pdiloco.tasks.rl.episodes import Episode

LOGPROB_TOLERANCE = 1e-2
"""Float32 on other hardware differs by far less than this, and another policy by more."""
AGREEMENT = 1e-5
"""A generous bound on the difference between two machines' float64 logits (`rollout/verify.py`)."""
PLACES_AT_ONCE = 256
"""Positions checked together; each takes several vocabulary-sized rows."""
VERDICTS_MAX = 8
"""The most near ties that are decided per episode and policy. One float64 pass decides all of
them."""
REROUTED_MARGIN = 0.1
"""The assumed bound on how far other experts at an earlier token move a logit."""

type Logits = Callable[[Sequence[int], Sequence[int], int], Iterator[Tensor]]
"""`logits_in_chunks` of a policy."""


def replay(
    episode: Episode,
    rules: RolloutConfig,
    models: Mapping[int, PreTrainedModel],
    margin: float,
) -> Refusal | None:
    """Checks that the policies in `models`, keyed by version, chose the episode's tokens.

    Returns a refusal, or None if they did. Tokens of other versions are not checked. In an exact
    run, `margin` bounds the error of a float32 logit (`TieBreaker.margin`).
    """
    for version, model in models.items():
        chosen = [(p, logprob) for p, logprob, of in episode.chosen() if of == version]
        if rules.is_tolerant:
            refusal, _ = weigh(episode, rules, version, model, partial(logits_in_chunks, model))
        else:
            refusal = _replay(episode, rules, model, chosen, margin) if chosen else None
        if refusal:
            return refusal
    return None


def weigh(
    episode: Episode, rules: RolloutConfig, version: int, model: PreTrainedModel, logits: Logits
) -> tuple[Refusal | None, float]:
    """Replays the tokens of one policy version, with a tolerance for rounding.

    Returns the refusal of any turn that exceeds the tolerance, and the evidence from the last turn.
    `model` is used only for its architecture.
    """
    claims = {p: logprob for p, logprob, of in episode.chosen() if of == version}
    factor = tolerance.EXPERTS_FACTOR if expert_modules(model) else 1.0
    shortfalls = {
        p: tolerance.shortfall(gap, claims[p] - logprob, rules.policy.temperature) / factor
        for p, gap, logprob in compared(episode, rules, list(claims), logits)
    }
    turns = [[p for p in range(a.start, a.end) if p in claims] for a in episode.answers]
    evidence = tolerance.evidence(shortfalls[p] for p in turns[-1])
    for reason, limits in ((Reason.FAR_OFF, tolerance.BEYOND_DOUBT), (Reason.BEYOND_ROUNDING, 1.0)):
        for turn in turns:
            index = tolerance.first_excess((shortfalls[p] for p in turn), limits)
            if index is not None:
                return Refusal(reason, turn[index]), evidence
    return None, evidence


@torch.inference_mode()
def compared(
    episode: Episode, rules: RolloutConfig, positions: Sequence[int], logits: Logits
) -> Iterator[tuple[int, float, float]]:
    """Yields each of these ascending positions with its token's gap and log-probability."""
    if not positions:
        return
    sampling = rules.policy.sampling(rules.tasks)
    name = rules.tasks.noise_name(episode.trajectory)
    chunks = logits(episode.tokens[: positions[-1]], [p - 1 for p in positions], PLACES_AT_ONCE)
    for index, logits_NV in enumerate(chunks):
        some = positions[index * PLACES_AT_ONCE :][:PLACES_AT_ONCE]
        keys = [noise_key(sampling.seed, name, p) for p in some]
        found = compare(logits_NV, sampling, keys, [episode.tokens[p] for p in some])
        yield from ((p, gap, logprob) for p, (gap, logprob) in zip(some, found, strict=True))


def sampled(episodes: Iterable[Episode], share: float, rng: random.Random) -> list[Episode]:
    """Samples the episodes to replay. Peers must not be able to predict `rng`."""
    return [episode for episode in episodes if rng.random() < share]


@torch.inference_mode()
def _replay(
    episode: Episode,
    rules: RolloutConfig,
    model: PreTrainedModel,
    chosen: Sequence[tuple[int, float]],
    margin: float,
) -> Refusal | None:
    """Replays the `chosen` (position, log-probability) pairs exactly. Returns the first defect."""
    sampling = rules.policy.sampling(rules.tasks)
    name = rules.tasks.noise_name(episode.trajectory)
    tokens = episode.tokens[: chosen[-1][0]]
    chunks = logits_in_chunks(model, tokens, [p - 1 for p, _logprob in chosen], PLACES_AT_ONCE)
    with RouterTies(len(tokens)) as ties:
        first_chunk = next(chunks)
    wrong: list[Refusal] = []
    open_keys: dict[int, int] = {}
    for index, logits_NV in enumerate(chain([first_chunk], chunks)):
        places = chosen[index * PLACES_AT_ONCE :][:PLACES_AT_ONCE]
        num_untied = sum(position <= ties.first for position, _logprob in places)
        for span, allowed in (
            (slice(num_untied), margin),
            (slice(num_untied, None), max(margin, REROUTED_MARGIN)),
        ):
            keys = {p: noise_key(sampling.seed, name, p) for p, _logprob in places[span]}
            choices = decide(logits_NV[span], [sampling] * len(keys), list(keys.values()), allowed)
            for (position, key), choice in zip(keys.items(), choices, strict=True):
                # After the first token, errors can exceed the margin (`rollout/verify.py`).
                if not choice.certain or position == 1:
                    open_keys[position] = key
                elif choice.token != episode.tokens[position]:
                    wrong.append(Refusal(Reason.WRONG_TOKEN, position))
            divisor = sampling.temperature or 1.0
            wrong += _wrong_logprobs(episode, places[span], logits_NV[span], divisor, allowed)
    decidable = [(p, key) for p, key in open_keys.items() if p <= ties.first][:VERDICTS_MAX]
    wrong += _wrong_near_ties(episode, model, sampling, decidable)
    refusals = (refusal for refusal in wrong if refusal.position - 1 not in ties.places)
    return min(refusals, key=lambda refusal: refusal.position, default=None)


def _wrong_near_ties(
    episode: Episode, model: PreTrainedModel, sampling: Sampling, keyed: Sequence[tuple[int, int]]
) -> Iterator[Refusal]:
    """Yields refusals for near ties decided wrongly. `keyed` are ascending positions with their
    noise keys."""
    if not keyed:
        return
    positions, keys = zip(*keyed, strict=True)
    tokens = episode.tokens[: positions[-1]]
    exact_NV = canonical_logits_at(model, tokens, [position - 1 for position in positions])
    verdicts = decide(exact_NV, [sampling] * len(keys), keys, AGREEMENT)
    for position, verdict in zip(positions, verdicts, strict=True):
        if verdict.certain and verdict.token != episode.tokens[position]:
            yield Refusal(Reason.WRONG_TOKEN, position)


def _wrong_logprobs(
    episode: Episode,
    chosen: Sequence[tuple[int, float]],
    logits_NV: Tensor,
    divisor: float,
    margin: float,
) -> Iterator[Refusal]:
    tokens = [episode.tokens[position] for position, _claimed in chosen]
    tokens_N1 = torch.tensor(tokens, dtype=torch.int64, device=logits_NV.device)[:, None]
    logprobs_N = (logits_NV.double() / divisor).log_softmax(dim=1).gather(1, tokens_N1)[:, 0]
    allowed = LOGPROB_TOLERANCE + 2 * margin / divisor
    for (position, claimed), logprob in zip(chosen, logprobs_N.tolist(), strict=True):
        if abs(claimed - logprob) > allowed:
            yield Refusal(Reason.WRONG_LOGPROB, position)
