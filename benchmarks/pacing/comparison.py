"""Compares policies with baselines and with any oracle, paired by seed or by round."""

import math
import random
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import accumulate
from statistics import fmean, quantiles, stdev

from benchmarks.harness.reporting import table

RESAMPLES = 4000
PAIRS_MIN = 5
"""A bootstrap over fewer says nothing."""
ANGLES = 100_000
"""The points at which Student's distribution is integrated, which gives three digits or more."""

Interval = tuple[float, float, float]
"""An estimate, and the ends of its 95 % confidence interval."""


def saved(late: Sequence[float], at_random: Sequence[float]) -> Interval:
    """By how much a policy is below random, on average."""
    return _ratio([r - x for r, x in zip(at_random, late, strict=True)], [1.0] * len(late))


def t_interval(differences: Sequence[float]) -> Interval:
    """Returns the mean of two or more paired differences, with Student's t interval."""
    num = len(differences)
    mean = fmean(differences)
    margin = _critical_t(num - 1) * stdev(differences) / math.sqrt(num)
    return mean, mean - margin, mean + margin


def share_of_oracle(
    late: Sequence[float], at_random: Sequence[float], oracle: Sequence[float]
) -> Interval | None:
    """The share of the oracle's gain that a policy gets; None unless that gain is certain."""
    gains = [r - x for r, x in zip(at_random, oracle, strict=True)]
    if saved(oracle, at_random)[1] <= 0:
        return None
    return _ratio([r - x for r, x in zip(at_random, late, strict=True)], gains)


def comparison(late: Mapping[str, Sequence[float]], merges: Mapping[str, Sequence[float]]) -> str:
    """`late` has each policy's percentage of late answers, for the same loads in the same order."""
    if len(late["random"]) < PAIRS_MIN:
        return f"Loads with all arms: {len(late['random'])}. A comparison needs {PAIRS_MIN}."
    columns = ["policy", "merges", "late, %", "points below random"]
    rows = [
        [
            name,
            f"{fmean(merges[name]):.1f}",
            f"{fmean(each):.2f}",
            "{:.2f} ({:.2f} to {:.2f})".format(*saved(each, late["random"])),
        ]
        for name, each in late.items()
    ]
    if "oracle" in late:
        columns.append("share of the oracle's gain")
        for row, each in zip(rows, late.values(), strict=True):
            share = share_of_oracle(each, late["random"], late["oracle"])
            row.append(
                "{:.0%} ({:.0%} to {:.0%})".format(*share) if share else "the oracle gains nothing"
            )
    return table(columns, rows)


def _critical_t(degrees: int) -> float:
    """Returns the 97.5th percentile of Student's distribution. With t = sqrt(degrees) tan(angle),
    its density is proportional to cos(angle) ** (degrees - 1)."""
    angles = [(i + 0.5) * math.pi / 2 / ANGLES for i in range(ANGLES)]
    masses = list(accumulate(math.cos(angle) ** (degrees - 1) for angle in angles))
    return math.sqrt(degrees) * math.tan(angles[bisect_left(masses, 0.95 * masses[-1])])


def _ratio(above: Sequence[float], below: Sequence[float]) -> Interval:
    """The ratio of the sums, with a percentile bootstrap over the pairs."""
    rng, pairs = random.Random(0), list(zip(above, below, strict=True))
    drawn = (zip(*rng.choices(pairs, k=len(pairs)), strict=True) for _ in range(RESAMPLES))
    cuts = quantiles((sum(a) / max(sum(b), 1e-9) for a, b in drawn), n=40)
    return sum(above) / sum(below), cuts[0], cuts[-1]
