"""Confidence intervals of paired differences."""

import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from statistics import fmean, stdev

ANGLES = 100_000
"""The points at which Student's distribution is integrated, which gives three digits or more."""

Interval = tuple[float, float, float]
"""An estimate, and the ends of its 95 % confidence interval."""


def t_interval(differences: Sequence[float]) -> Interval:
    """Returns the mean of two or more paired differences, with Student's t interval."""
    num = len(differences)
    mean = fmean(differences)
    margin = _critical_t(num - 1) * stdev(differences) / math.sqrt(num)
    return mean, mean - margin, mean + margin


def _critical_t(degrees: int) -> float:
    """Returns the 97.5th percentile of Student's distribution. With t = sqrt(degrees) tan(angle),
    its density is proportional to cos(angle) ** (degrees - 1)."""
    angles = [(i + 0.5) * math.pi / 2 / ANGLES for i in range(ANGLES)]
    masses = list(accumulate(math.cos(angle) ** (degrees - 1) for angle in angles))
    return math.sqrt(degrees) * math.tan(angles[bisect_left(masses, 0.95 * masses[-1])])
