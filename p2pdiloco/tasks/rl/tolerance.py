"""Tells rounding errors from cheating, by how far a worker's tokens fall short of winning.

A token's shortfall is its gap (rollout/sampling.py), plus the error of its claimed log-probability
beyond `LOGPROB_SLACK`. All figures are in logits, where rounding is the same at any temperature.

    evidence   x = min(shortfall, COUNTED_MAX) - ALLOWANCE
    sum        S = max(0, S + x), which must stay within EVIDENCE_MAX

That is Page's CUSUM test. An honest x is negative on average, so S keeps returning to 0. If
E exp(t x) <= 1 for each honest token, whatever came before, a sum that starts at a given token ever
exceeds the limit with probability at most exp(-t EVIDENCE_MAX) (Ville's inequality).
`benchmarks/rl/verification.py` estimates t, and measures both error rates.

Any verifier runs the sum over the tokens of each turn. A dispatcher also runs it over the turns of
each worker (dispatch/reputation.py), because one short turn shows little.
"""

from collections.abc import Iterable

ALLOWANCE = 0.01
"""The shortfall that each token gets for free. It is ten times the mean gap with bf16, and a third
of the mean gap at a temperature that is off by a fifth."""
COUNTED_MAX = 1.0
"""The cap on one token's evidence, so that a rare rounding outlier cannot convict a worker."""
EVIDENCE_MAX = 1.5
"""The limit of the sum S. One token alone cannot exceed it (`COUNTED_MAX`)."""
SHORTFALL_MAX = 3.0
"""One token with a larger shortfall fails its turn. This is three times the largest gap seen with
bf16."""
LOGPROB_SLACK = 0.5
"""The allowed error of a log-probability. With bf16, only one token in several thousand exceeds
it."""
BEYOND_DOUBT = 2.0
"""A turn that exceeds the limits by this factor fails at every verifier, however it rounds."""
EXPERTS_FACTOR = 4.0
"""How much more a mixture of experts may fall short, since rounding changes which experts run. It
is an assumption, not measured on a trained model."""


def shortfall(gap: float, logprob_error: float, temperature: float) -> float:
    """Returns a token's shortfall. It is 0 if the verifier's own logits are not numbers."""
    excess = abs(logprob_error) * (temperature or 1.0) - LOGPROB_SLACK
    return max(0.0, gap + max(0.0, excess))


def evidence(shortfalls: Iterable[float]) -> float:
    """Returns the evidence of these tokens against their worker."""
    return sum((min(each, COUNTED_MAX) - ALLOWANCE for each in shortfalls), 0.0)


def first_excess(shortfalls: Iterable[float], factor: float = 1.0) -> int | None:
    """Returns the index of the token at which a turn exceeds the limits, times `factor`."""
    total = 0.0
    for index, each in enumerate(shortfalls):
        total = max(0.0, total + evidence([each]))
        if total > factor * EVIDENCE_MAX or each > factor * SHORTFALL_MAX:
            return index
    return None
