"""Compares policies with baselines and with any oracle, paired by seed or by round."""

import random
from collections.abc import Mapping, Sequence
from statistics import fmean, quantiles

from benchmarks.harness.intervals import Interval
from benchmarks.harness.reporting import table

RESAMPLES = 4000
PAIRS_MIN = 5
"""A bootstrap over fewer says nothing."""


def saved(late: Sequence[float], at_random: Sequence[float]) -> Interval:
    """By how much a policy is below random, on average."""
    return _ratio([r - x for r, x in zip(at_random, late, strict=True)], [1.0] * len(late))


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


def _ratio(above: Sequence[float], below: Sequence[float]) -> Interval:
    """The ratio of the sums, with a percentile bootstrap over the pairs."""
    rng, pairs = random.Random(0), list(zip(above, below, strict=True))
    drawn = (zip(*rng.choices(pairs, k=len(pairs)), strict=True) for _ in range(RESAMPLES))
    cuts = quantiles((sum(a) / max(sum(b), 1e-9) for a, b in drawn), n=40)
    return sum(above) / sum(below), cuts[0], cuts[-1]
