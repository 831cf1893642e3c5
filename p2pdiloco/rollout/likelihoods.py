"""Reports the log-probabilities of given tokens, and the likeliest alternatives to them.

Nothing here chooses a token. Log-probabilities follow the convention of sampling.py.

Shapes: N positions, V tokens in the vocabulary, A alternatives.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from p2pdiloco.rollout.request import Alternative, Request, Running, Token
from p2pdiloco.rollout.sampling import Choice

LOGPROB_MIN = -9999.0
"""The log-probability of an impossible token, as in OpenAI's API. JSON has no infinity."""
_PLACES_AT_ONCE = 16
"""Positions per chunk. The float32 copies of this many rows are small beside a step's logits."""


def reported(
    request: Request, choices: Sequence[Choice], logits_NV: Tensor, version: int
) -> list[Token]:
    """Returns the chosen tokens, with the alternatives that the request asks for."""
    tokens = [Token(choice.token, choice.logprob, version) for choice in choices]
    if not request.num_alternatives:
        return tokens
    return with_alternatives(
        tokens, logits_NV[: len(tokens)], request.sampling.temperature, request.num_alternatives
    )


def score_prompt(running: Running, logits_NV: Tensor, version: int) -> list[Token]:
    """Scores the next N tokens of a prompt, given the logits at the position before each."""
    first = running.num_scored + 1
    tokens = running.request.prompt[first : first + len(logits_NV)]
    return score(logits_NV, tokens, running.request.num_alternatives, version)


def score(
    logits_NV: Tensor, tokens: Sequence[int], num_alternatives: int, version: int
) -> list[Token]:
    """Returns the likelihood of the token that follows each place, at temperature 1."""
    tokens_N1 = torch.tensor(tokens, dtype=torch.int64, device=logits_NV.device)[:, None]
    logprobs: list[float] = []
    alternatives: list[tuple[Alternative, ...]] = []
    for span, logprobs_NV in _logprobs(logits_NV, temperature=1.0):
        logprobs += logprobs_NV.gather(1, tokens_N1[span])[:, 0].tolist()
        alternatives += _likeliest(logprobs_NV, num_alternatives)
    return [
        Token(token, logprob, version, likeliest)
        for token, logprob, likeliest in zip(tokens, logprobs, alternatives, strict=True)
    ]


def with_alternatives(
    chosen: Sequence[Token], logits_NV: Tensor, temperature: float, num_alternatives: int
) -> list[Token]:
    """Returns the chosen tokens with the likeliest alternatives at each position.

    If the chosen token is among its alternatives, both have exactly the same log-probability, since
    clients compare them.
    """
    alternatives = (
        likeliest
        for _span, logprobs_NV in _logprobs(logits_NV, temperature or 1.0)
        for likeliest in _likeliest(logprobs_NV, num_alternatives)
    )
    completed = []
    for token, likeliest in zip(chosen, alternatives, strict=True):
        own = Alternative(token.token, token.logprob)
        listed = tuple(own if each.token == own.token else each for each in likeliest)
        completed.append(replace(token, alternatives=listed))
    return completed


def _logprobs(logits_NV: Tensor, temperature: float) -> Iterator[tuple[slice, Tensor]]:
    for first in range(0, len(logits_NV), _PLACES_AT_ONCE):
        span = slice(first, first + _PLACES_AT_ONCE)
        logprobs_NV = (logits_NV[span].float() / temperature).log_softmax(dim=1)
        yield span, logprobs_NV.clamp_(min=LOGPROB_MIN)


def _likeliest(logprobs_NV: Tensor, count: int) -> Iterator[tuple[Alternative, ...]]:
    """Yields the likeliest tokens of each place in falling order, without impossible ones."""
    logprobs_NA, tokens_NA = logprobs_NV.topk(min(count, logprobs_NV.shape[1]))
    for tokens, logprobs in zip(tokens_NA.tolist(), logprobs_NA.tolist(), strict=True):
        ranked = map(Alternative, tokens, logprobs, strict=False)
        yield tuple(each for each in ranked if each.logprob > LOGPROB_MIN)
