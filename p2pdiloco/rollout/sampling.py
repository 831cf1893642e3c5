"""The sampling rule, which picks a token from logits with keyed noise.

The noise follows from the request's seed and the name of its trajectory. With the logits z, the
token at a position is

    argmax over kept i of  z_i + T * G_i(seed, trajectory, position)

This is the Gumbel-max form of sampling from softmax(z / T). G is standard Gumbel noise, and a pure
function of its arguments and of i. The token therefore depends only on z, and not on the batch or
on drafts. T = 0 is greedy. A token is kept if z_i is at least the top_k-th largest logit (ties
stay), and if the likelier kept tokens have less than the share top_p of the mass at temperature T.

To save time, `decide` computes the noise only for the tokens that could win. For 255 of 256 tokens
the noise is *quiet*, that is, below `_QUIET_MAX`, and their random bits show that cheaply. Such a
token cannot win if its logit is far below the largest.

Log-probabilities are those of a trainer that divides logits by the temperature (as TRL does):
log softmax(z / T), with neither top-k nor top-p; for T = 0 those of T = 1.

Shapes: N decisions, V tokens in the vocabulary, C candidates that could win, R largest logits in
order.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Self

import torch
from torch import Tensor

_GOLDEN = -0x61C8864680B583EB
"""2^64 / golden ratio as a signed integer: SplitMix64's increment."""
_MIX_1 = -0x40A7B892E31B1A47
_MIX_2 = -0x6B2FB644ECCEEE15
"""SplitMix64's multipliers (Steele, Lea, Flood 2014), signed."""
_NOISE_MIN = -3.61
"""A lower bound on the noise, since the uniform number u is at least 2^-53."""
_QUIET_MAX = 5.55
"""An upper bound on the noise, unless the first 8 bits of u are all set."""
_LOGITS_AT_ONCE = 1 << 17
"""Logits per chunk on a CPU. This many stay in its cache between operations."""
_LOGITS_AT_ONCE_ON_GPU = 1 << 23
"""Logits per chunk on an accelerator. They cover 32 rows of the largest vocabularies, and take
270 MB with their noise."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sampling:
    """The sampling parameters of one request."""

    seed: int = 0
    temperature: float = 1.0
    top_k: int | None = None
    top_p: float = 1.0

    def __post_init__(self) -> None:
        if not 0 <= self.temperature < math.inf:
            raise ValueError(f"temperature must be finite and at least 0, got {self.temperature}")
        if self.top_k is not None and self.top_k < 1:
            raise ValueError(f"top_k must be at least 1, or None for all, got {self.top_k}")
        if not 0 < self.top_p <= 1:
            raise ValueError(f"top_p must be above 0 and at most 1, got {self.top_p}")


@dataclass(frozen=True, slots=True)
class Choice:
    """A sampled token and its log-probability."""

    token: int
    logprob: float


def noise_key(seed: int, trajectory: str, position: int) -> int:
    """Returns the key of one position's noise, a signed 64-bit integer.

    `position` counts from the first token of the trajectory, including the prompt.
    """
    digest = blake2b(f"{seed}/{position}/{trajectory}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little", signed=True)


def gumbel(keys_N: Tensor, vocabulary: int, dtype: torch.dtype = torch.float64) -> Tensor:
    """Returns standard Gumbel noise [N, V]: -log(-log u), with u from SplitMix64 at key + i.

    u has 52 bits and is never 0 or 1, so the noise is finite. In float32 it is accurate to 1e-5.
    """
    return _noise(_mixed(keys_N, vocabulary), dtype)


def _mixed(keys_N: Tensor, vocabulary: int) -> Tensor:
    """Returns SplitMix64 [N, V] before its last step, which does not change the first 31 bits."""
    bits_NV = keys_N[:, None] + torch.arange(1, vocabulary + 1, device=keys_N.device).mul_(_GOLDEN)
    bits_NV.bitwise_xor_(_shifted(bits_NV, 30)).mul_(_MIX_1)
    return bits_NV.bitwise_xor_(_shifted(bits_NV, 27)).mul_(_MIX_2)


def _noise(mixed: Tensor, dtype: torch.dtype) -> Tensor:
    """Takes SplitMix64's last step, and turns the first 52 bits of the result into Gumbel noise."""
    bits = _shifted(mixed ^ _shifted(mixed, 31), 12)
    log_u = bits.to(dtype).add_(0.5).mul_(2.0**-52).log_()
    if dtype != torch.float64:
        # For the largest noise, u would round to 1. Above 0.5, log u is computed from 1 - u.
        rest = ((1 << 52) - bits).to(dtype).sub_(0.5).mul_(2.0**-52)
        log_u = torch.where(rest < 0.5, rest.neg().log1p_(), log_u)
    return log_u.neg_().log_().neg_()


def _shifted(bits: Tensor, places: int) -> Tensor:
    """Shifts signed 64-bit integers to the right, filling in zeros."""
    return (bits >> places).bitwise_and_((1 << (64 - places)) - 1)


def decide(logits_NV: Tensor, samplings: Sequence[Sampling], keys: Sequence[int]) -> list[Choice]:
    """Samples one token for each row of logits, in their own precision but at least in float32."""
    dtype = torch.promote_types(logits_NV.dtype, torch.float32)
    return [
        choice
        for span in _spans(logits_NV)
        for choice in _decide(logits_NV[span].to(dtype), samplings[span], keys[span])
    ]


def _spans(logits_NV: Tensor) -> Iterator[slice]:
    num_rows, vocabulary = logits_NV.shape
    num_logits = _LOGITS_AT_ONCE if logits_NV.is_cpu else _LOGITS_AT_ONCE_ON_GPU
    at_once = max(1, num_logits // vocabulary)
    return (slice(first, first + at_once) for first in range(0, num_rows, at_once))


def _decide(logits_NV: Tensor, samplings: Sequence[Sampling], keys: Sequence[int]) -> list[Choice]:
    """Implements `decide` for one chunk of rows."""
    cut = _Cut.of(samplings, logits_NV)
    keys_N = torch.tensor(keys, dtype=torch.int64, device=logits_NV.device)
    mixed_NV = _mixed(keys_N, logits_NV.shape[1])
    largest_N = logits_NV.amax(dim=1)
    # Below this floor, the largest quiet noise cannot make up for the distance to the top logit.
    floor_N = largest_N - cut.temperature_N * (_QUIET_MAX - _NOISE_MIN)
    tokens_C = _candidates(logits_NV, mixed_NV, floor_N)
    logits_NC = logits_NV[:, tokens_C]
    noise_NC = _noise(mixed_NV[:, tokens_C], logits_NV.dtype)
    scores_NC = noise_NC.mul_(cut.temperature_N[:, None]).add_(logits_NC)
    if cut.applies:
        scores_NC.masked_fill_(logits_NC < cut.least_kept(logits_NV)[:, None], -math.inf)
    winner_N1 = scores_NC.argmax(dim=1, keepdim=True)
    chosen_N = logits_NC.gather(1, winner_N1)[:, 0]
    total_N = (logits_NV / cut.divisor_N[:, None]).logsumexp(dim=1)
    logprobs_N = chosen_N / cut.divisor_N - total_N
    tokens_N = tokens_C[winner_N1[:, 0]]
    return list(map(Choice, tokens_N.tolist(), logprobs_N.tolist()))


def _candidates(logits_NV: Tensor, mixed_NV: Tensor, floor_N: Tensor) -> Tensor:
    """Returns the tokens that can win in some row.

    A token with quiet noise and a logit below the floor clearly loses to the largest logit,
    whatever noise that has.
    """
    # The shift gives -1 exactly if the first 8 bits are set, that is, if the noise is not quiet.
    is_out_NV = (logits_NV < floor_N[:, None]).logical_and_((mixed_NV >> 56) != -1)
    return is_out_NV.all(dim=0).logical_not_().nonzero()[:, 0]


@dataclass(frozen=True, slots=True)
class _Cut:
    """Temperature, top-k and top-p of each row, and the tokens that they keep."""

    temperature_N: Tensor
    top_k_N: Tensor
    top_p_N: Tensor
    k_max: int
    """The largest top_k among the rows that it cuts, or 0 if it cuts none."""
    p_min: float
    """The smallest top_p of a row, which is 1 if no row has a top-p cut."""

    @classmethod
    def of(cls, samplings: Sequence[Sampling], logits_NV: Tensor) -> Self:
        """Collects the rows' parameters.

        Greedy rows keep all tokens, since no cut drops the largest logit.
        """
        vocabulary = logits_NV.shape[1]
        device = logits_NV.device
        top_k = [
            min(s.top_k, vocabulary) if s.top_k and s.temperature else vocabulary for s in samplings
        ]
        top_p = [s.top_p if s.temperature else 1.0 for s in samplings]
        temperatures = [s.temperature for s in samplings]
        return cls(
            torch.tensor(temperatures, dtype=logits_NV.dtype, device=device),
            torch.tensor(top_k, device=device),
            torch.tensor(top_p, dtype=logits_NV.dtype, device=device),
            max(k if k < vocabulary else 0 for k in top_k),
            min(top_p),
        )

    @property
    def applies(self) -> bool:
        """Whether some row keeps less than everything."""
        return self.k_max > 0 or self.p_min < 1

    @property
    def divisor_N(self) -> Tensor:
        """The temperature where it is not 0, or else 1."""
        return torch.where(self.temperature_N > 0, self.temperature_N, 1.0)

    def least_kept(self, logits_NV: Tensor) -> Tensor:
        """Returns the logit below which no token can be kept."""
        vocabulary = logits_NV.shape[1]
        num_ranked = vocabulary if self.p_min < 1 else self.k_max + 1
        ranked_NR = logits_NV.topk(num_ranked).values
        kth_N = ranked_NR.gather(1, (self.top_k_N[:, None] - 1).clamp(max=num_ranked - 1))[:, 0]
        in_top_k_N = torch.where(self.top_k_N < vocabulary, kth_N, -math.inf)
        if self.p_min == 1:
            return in_top_k_N
        weights_NV = self._weights(ranked_NR, ranked_NR[:, :1])
        mass_N = weights_NV.masked_fill(ranked_NR < in_top_k_N[:, None], 0).sum(dim=1)
        target_N = self.top_p_N * mass_N
        last_N = (weights_NV.cumsum(dim=1) < target_N[:, None]).sum(dim=1).clamp(max=vocabulary - 1)
        in_nucleus_N = ranked_NR.gather(1, last_N[:, None])[:, 0]
        return in_top_k_N.maximum(torch.where(self.top_p_N < 1, in_nucleus_N, -math.inf))

    def _weights(self, logits_NV: Tensor, largest_N1: Tensor) -> Tensor:
        """Returns the probabilities at the row's temperature, relative to the likeliest token's."""
        return ((logits_NV - largest_N1) / self.divisor_N[:, None]).exp()
