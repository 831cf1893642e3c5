"""The engine's requests, their state, and the tokens that are reported for them.

An engine takes a `Request`, tracks it as a `Running`, and reports its new tokens as `Progress`. To
*score* a prompt is to report the log-probability of each of its own tokens. Log-probabilities
follow the convention of sampling.py.

Shapes: N positions, V tokens in the vocabulary, A alternatives.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.rollout.sampling import Choice, Sampling, noise_key

LOGPROB_MIN = -9999.0
"""The log-probability of an impossible token, as in OpenAI's API. JSON has no infinity."""
_PLACES_AT_ONCE = 16
"""Positions per chunk. The float32 copies of this many rows are small beside a step's logits."""


class QueueFull(P2PDilocoError):
    """The request queue is full; retry later or elsewhere."""


class Finish(Enum):
    """The reason why a request ended."""

    STOP = "stop"
    LENGTH = "length"
    CANCELLED = "cancelled"


class Constraint(Protocol):
    """Restricts an answer, for example to the sentences of a grammar."""

    def allowed(self, answer: Sequence[int]) -> Tensor:
        """Returns a boolean mask [V] of the tokens that may follow, of which there is at least one.
        The answer is that of the last call, or continues it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A request to continue a prompt by one turn."""

    id: str
    """Unique among the requests of an engine at one time."""
    trajectory: str
    """A name that, with the seed and a token's position, selects the sampling's random numbers."""
    prompt: tuple[int, ...]
    """The whole trajectory so far."""
    num_tokens_max: int
    sampling: Sampling
    stop_tokens: frozenset[int] = frozenset()
    """The answer ends with the first of these tokens that is generated."""
    num_alternatives: int = 0
    """How many of the likeliest tokens are reported beside each token."""
    scores_prompt: bool = False
    """Whether the prompt's own tokens are reported, from the second on."""
    constraint: Constraint | None = None
    slice_tokens: int | None = None
    """Cache is reserved for a *slice* of this many answer tokens at a time, and waiting requests go
    first after each slice. With None, it is reserved for the whole answer."""

    def __post_init__(self) -> None:
        if not self.prompt:
            raise ValueError(
                f"request {self.id!r} has an empty prompt; it needs one token at least"
            )
        if self.num_tokens_max < (0 if self.scores_prompt else 1):
            raise ValueError(
                f"request {self.id!r} asks for {self.num_tokens_max} tokens; expected 1 or more"
            )

    @property
    def length_max(self) -> int:
        """The greatest length of prompt and answer together."""
        return len(self.prompt) + self.num_tokens_max


class Alternative(NamedTuple):
    """One of the likeliest tokens of a place."""

    token: int
    logprob: float


@dataclass(frozen=True, slots=True)
class Token:
    """One token that was generated, or scored in a prompt."""

    token: int
    logprob: float
    """In the trainer's convention (sampling.py), under the policy of `version`."""
    version: int
    """The version of the policy that chose the token."""
    alternatives: tuple[Alternative, ...] = ()


@dataclass(frozen=True, slots=True)
class Progress:
    """The tokens that a step added to a request."""

    id: str
    tokens: tuple[Token, ...]
    finish: Finish | None = None
    num_reused: int = 0
    """Prompt tokens that came from the cache."""
    scored: tuple[Token, ...] = ()
    """The next tokens of a prompt that is scored. All of them come before the answer's first."""


@dataclass(eq=False, slots=True)
class Running:
    """The state of a request that waits in the queue, or runs in a row of the KV cache."""

    request: Request
    tokens: list[int]
    """Prompt and answer so far."""
    num_held: int = 0
    """Leading tokens whose keys and values its row holds. The newest token is never among them."""
    num_reused: int = 0
    """Prompt tokens that came from the cache."""
    is_stale: bool = False
    """Whether its row has keys and values of earlier weights, which no other request may reuse."""
    num_scored: int = 0
    """The number of leading prompt positions whose next token has been scored."""
    length_reserved: int = 0
    """The tokens of prompt and answer for which its row has room."""

    @classmethod
    def of(cls, request: Request) -> Running:
        return cls(request, list(request.prompt))

    @property
    def num_pending(self) -> int:
        """The number of tokens that the model must process before it can predict the next one."""
        return len(self.tokens) - self.num_held

    @property
    def is_scoring(self) -> bool:
        """Whether tokens of the prompt have still to be scored."""
        return self.request.scores_prompt and self.num_scored < len(self.request.prompt) - 1

    @property
    def reusable(self) -> list[int]:
        """The tokens up to and including the first whose logits are still needed.

        The model must process that last one. The others may come from the prefix cache.
        """
        return self.tokens[: self.num_scored + 1] if self.is_scoring else self.tokens

    @property
    def num_left(self) -> int:
        """Tokens that may still be generated."""
        return self.request.length_max - len(self.tokens)

    @property
    def length_wanted(self) -> int:
        """The length of prompt and answer at the end of the next slice."""
        return len(self.tokens) + min(self.num_left, self.request.slice_tokens or self.num_left)

    def num_to_score(self, end: int) -> int:
        """Returns how many of the positions before `end` have yet to score their next token."""
        return max(0, end - self.num_scored) if self.is_scoring else 0

    def constrain(self, logits_V: Tensor) -> None:
        """Rules out, in place, the next tokens that the request's constraint forbids."""
        if self.request.constraint:
            allowed_V = self.request.constraint.allowed(self.tokens[len(self.request.prompt) :])
            logits_V.masked_fill_(~allowed_V.to(logits_V.device), -torch.inf)

    def commit_scores(self, scored: Sequence[Token]) -> Progress:
        """Counts the next tokens of the prompt as scored, and returns their report."""
        self.num_scored += len(scored)
        return Progress(self.request.id, (), scored=tuple(scored))

    def noise_key(self, num_drafted: int = 0) -> int:
        """Returns the key of the noise for the next token, after this many draft tokens."""
        position = len(self.tokens) + num_drafted
        return noise_key(self.request.sampling.seed, self.request.trajectory, position)

    def commit(self, tokens: Sequence[int]) -> Finish | None:
        """Appends tokens, and drops any after the end of the answer.

        Returns why the answer has ended, or None if it continues.
        """
        for token in tokens[: self.num_left]:
            self.tokens.append(token)
            if token in self.request.stop_tokens:
                return Finish.STOP
        return None if self.num_left else Finish.LENGTH


def reported_tokens(
    request: Request, choices: Sequence[Choice], logits_NV: Tensor, version: int
) -> list[Token]:
    """Returns the chosen tokens, with the alternatives that the request asks for."""
    tokens = [Token(choice.token, choice.logprob, version) for choice in choices]
    if not request.num_alternatives:
        return tokens
    return _with_alternatives(
        tokens, logits_NV[: len(tokens)], request.sampling.temperature, request.num_alternatives
    )


def score_prompt(running: Running, logits_NV: Tensor, version: int) -> list[Token]:
    """Scores the next N tokens of a prompt at temperature 1, given the logits before each."""
    first = running.num_scored + 1
    tokens = running.request.prompt[first : first + len(logits_NV)]
    tokens_N1 = torch.tensor(tokens, dtype=torch.int64, device=logits_NV.device)[:, None]
    logprobs: list[float] = []
    alternatives: list[tuple[Alternative, ...]] = []
    for span, logprobs_NV in _logprobs(logits_NV, temperature=1.0):
        logprobs += logprobs_NV.gather(1, tokens_N1[span])[:, 0].tolist()
        alternatives += _likeliest(logprobs_NV, running.request.num_alternatives)
    return [
        Token(token, logprob, version, likeliest)
        for token, logprob, likeliest in zip(tokens, logprobs, alternatives, strict=True)
    ]


def _with_alternatives(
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
