"""The cost model of an engine, which picks the length of drafts and gives the engine's speeds.

A step commits one token for each sequence of the batch, plus the draft tokens that are accepted.
Its measured duration is T(batch, tokens) seconds. We rank the batch's draft tokens by their chance
of acceptance, and try the first n, where n maximizes the expected tokens per second:

    (batch + sum of the n largest chances) / T(batch, batch + n)

A draft token never ranks before its predecessor. Seer (arXiv 2511.14617) and EfficientRollout
(arXiv 2606.18967) weigh the same gain and cost, but use one draft length for all sequences, and one
acceptance rate in place of each token's own chance.

`paying_lengths` makes that choice, with T from `CostTable` and the chances from `Reliability`.
`Searching` pauses the search for drafts while it costs more than it saves. `Pace` derives the
speeds that the engine reports to the dispatcher.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import cache
from itertools import accumulate, count, pairwise
from operator import mul

from p2pdiloco.models.memory.fit import DECODED_TOKENS_MAX

WIDTHS = (1, 2, 3, 5, 9, 17)
"""The *widths*, or tokens per sequence, at which T is measured. Between them it is interpolated."""
_TIMED_S_MAX = 0.25
"""Once a timed step takes longer than this, larger steps are extrapolated. That keeps calibration
to a few seconds."""
_WIDE_TOKENS = 64
"""The fewest tokens in the step from which larger ones are extrapolated. On a CPU, the fixed cost
is about a third of a step of this size."""
_SMOOTHING = 0.1
"""Weight of a new measurement."""
_COMMON_SHARE = 0.75
"""The part of a correction that applies to all cells.

Most errors come from longer contexts or a busy machine, which slow every step. If only the cells in
use followed them, a larger batch or a longer draft would seem to cost nothing.
"""
_OUTLIER = 2.0
"""A measurement is capped at this multiple of its estimate, to ignore stalls."""
_PAUSE_MAX = 16
"""The most steps without a draft search, since a text may start to repeat at any time."""
_PROBED = 4
"""The number of sequences searched after a pause."""
_NUM_BINS = 10
_NUM_LENGTHS = 6
"""The bins of match length: 1 token, up to 3, up to 7, ..., 32 and more."""
_PRIOR_WEIGHT = 4.0
"""The weight of the drafter's own probability, as a number of observations."""
_OBSERVATIONS_MAX = 500.0
"""A bin's counts are halved at this many observations, because the policy and the texts change."""

REPORT_SMOOTHING = 0.01
"""Weight of one step in a speed that is reported to the dispatcher."""


class CostTable:
    """T(batch, tokens) in seconds, on a grid of batch sizes by tokens per sequence."""

    def __init__(self, widths: Sequence[int] = WIDTHS) -> None:
        """Creates an empty table. An engine without drafts passes only the width 1."""
        self._widths = widths
        self._seconds: dict[int, list[float]] = {}
        """The measurements by batch size, one entry for each of the widths."""
        self._rows: dict[int, list[float]] = {}
        """Interpolated rows by batch size, cached until the measurements change."""

    @property
    def batches(self) -> list[int]:
        """The batch sizes measured so far."""
        return sorted(self._seconds)

    def measure(self, batches: Sequence[int], timed: Callable[[int, int], float]) -> None:
        """Fills the table. `timed(batch, width)` runs such a step and returns its duration.

        Once steps take longer than `_TIMED_S_MAX`, or more memory than is planned, the remaining
        cells are extrapolated. Their further tokens are priced by one step with many tokens. A step
        with few tokens would overprice them, since it may be mostly a fixed cost.
        """
        timed = cache(timed)
        widest = self._widths[-1]
        wide_batch = next(
            (batch for batch in batches if batch * widest >= _WIDE_TOKENS), batches[-1]
        )

        def next_cell(known_s: float, known_tokens: int, batch: int, width: int) -> float:
            """Returns a cell's T, given the time and the tokens of the next smaller cell."""
            if known_s <= _TIMED_S_MAX and batch * width <= DECODED_TOKENS_MAX:
                return timed(batch, width)
            token_s = min(known_s / known_tokens, timed(wide_batch, widest) / (wide_batch * widest))
            return known_s + token_s * (batch * width - known_tokens)

        self._seconds = {}
        self._rows = {}
        row = [0.0]
        for smaller, batch in pairwise((0, *batches)):
            row = [next_cell(row[0], smaller, batch, 1)]
            self._seconds[batch] = row
            for narrower, width in pairwise(self._widths):
                row.append(next_cell(row[-1], batch * narrower, batch, width))

    def observe(self, batch: int, num_tokens: int, seconds: float) -> None:
        """Moves the table, and most of all its nearest cell, towards a real step's duration."""
        if not self._seconds:
            return
        expected = self.seconds(batch, num_tokens)
        ratio = min(seconds / expected, _OUTLIER)
        row = self._seconds[min(self._seconds, key=lambda known: abs(known - batch))]
        width = num_tokens / batch
        nearest = min(range(len(row)), key=lambda index: abs(self._widths[index] - width))
        correction = 1 + _SMOOTHING * (ratio - 1)
        row[nearest] *= correction ** (1 - _COMMON_SHARE)
        common = correction**_COMMON_SHARE
        for cells in self._seconds.values():
            cells[:] = [cell * common for cell in cells]
        self._rows = {}

    def seconds(self, batch: int, num_tokens: int) -> float:
        """Returns T, which is linear between cells and proportional beyond them.

        The table must have been measured.
        """
        row = self._rows.get(batch)
        if row is None:
            row = self._row(batch)
            self._rows[batch] = row
        width = num_tokens / batch
        widths = self._widths
        if width >= widths[-1]:
            return row[-1] * width / widths[-1]
        index = bisect_right(widths, width) - 1
        share = (width - widths[index]) / (widths[index + 1] - widths[index])
        return row[index] + share * (row[index + 1] - row[index])

    def _row(self, batch: int) -> list[float]:
        """Returns T for this batch size, with one entry for each width."""
        batches = self.batches
        below = max((b for b in batches if b <= batch), default=batches[0])
        above = min((b for b in batches if b >= batch), default=batches[-1])
        low = self._rising(below)
        high = self._rising(above)
        if below == above:
            return [seconds * max(1.0, batch / below) for seconds in low]
        share = (batch - below) / (above - below)
        return [some + share * (more - some) for some, more in zip(low, high, strict=True)]

    def _rising(self, batch: int) -> list[float]:
        """Returns a measured row, made non-decreasing.

        A step with more tokens is faster only by noise.
        """
        return list(accumulate(self._seconds[batch], max))


class Searching:
    """Decides how many sequences the drafter searches in each step.

    While searching costs more time than it saves, it pauses for more and more steps, and after each
    pause searches only a few sequences.
    """

    def __init__(self) -> None:
        self._saved_s = 0.0
        self._took_s = 0.0
        """Moving averages of the time that a search saves and takes, per sequence."""
        self._pause_steps = 0
        self._pause_steps_left = 0

    def num_due(self, batch: int) -> int:
        """Returns how many sequences to search. Call it once per step."""
        if self._pause_steps_left == 0:
            return min(batch, _PROBED) if self._pause_steps else batch
        self._pause_steps_left -= 1
        return 0

    def took(self, num_sequences: int, seconds: float, saved_s: float) -> None:
        """Records the duration of a search, and the time that its drafts should save."""
        self._took_s += _SMOOTHING * (seconds / num_sequences - self._took_s)
        self._saved_s += _SMOOTHING * (saved_s / num_sequences - self._saved_s)
        pays = self._saved_s >= self._took_s
        self._pause_steps = 0 if pays else min(max(1, 2 * self._pause_steps), _PAUSE_MAX)
        self._pause_steps_left = self._pause_steps


class Reliability:
    """Calibrates a drafter's probabilities against observed acceptance rates.

    The rates are binned by probability and match length. The drafter claims certainty for a
    continuation that it has seen once, which is justified only after a long match.

    The first token of a draft is observed even if the draft was not tried, since the committed
    token shows whether it would have been accepted.
    """

    def __init__(self) -> None:
        self._observed = [0.0] * _NUM_BINS * _NUM_LENGTHS
        self._accepted = [0.0] * _NUM_BINS * _NUM_LENGTHS

    def observe(self, chance: float, length: int, held: bool) -> None:
        """Records a draft token whose predecessors were all right. `held` says that it was too."""
        index = _bin(chance, length)
        if self._observed[index] >= _OBSERVATIONS_MAX:
            self._observed[index] /= 2
            self._accepted[index] /= 2
        self._observed[index] += 1
        if held:
            self._accepted[index] += 1

    def chance(self, claimed: float, length: int) -> float:
        """Returns the calibrated probability of a token after a match of this length."""
        index = _bin(claimed, length)
        weight = self._observed[index] + _PRIOR_WEIGHT
        return (self._accepted[index] + _PRIOR_WEIGHT * claimed) / weight

    def path_chances(self, claimed: Sequence[float], length: int) -> list[float]:
        """Returns the probability that each prefix of a draft is accepted."""
        return list(accumulate(map(self.chance, claimed, count(length)), mul))


def timed_batches(num_rows: int) -> list[int]:
    """Returns the batch sizes to measure: the powers of two below `num_rows`, and that itself.

    Beyond the largest one, time counts as proportional to the batch, which on a GPU it is not.
    """
    return [*(1 << power for power in range((num_rows - 1).bit_length())), num_rows]


def paying_lengths(
    path_chances: Sequence[Sequence[float]], batch: int, seconds: Callable[[int, int], float]
) -> list[int]:
    """Returns how many tokens of each draft to try, so as to maximize the expected speed.

    `seconds` is the cost T(batch, tokens) of a step.
    """
    ranked = sorted(
        ((chance, index) for index, chances in enumerate(path_chances) for chance in chances),
        key=lambda entry: -entry[0],
    )[: max(0, DECODED_TOKENS_MAX - batch)]
    expected = float(batch)
    best_rate = expected / seconds(batch, batch)
    best_num = 0
    for num, (chance, _index) in enumerate(ranked, start=1):
        expected += chance
        cost = seconds(batch, batch + num)
        if expected / cost > best_rate:
            best_rate = expected / cost
            best_num = num
        elif expected + chance * (len(ranked) - num) <= best_rate * cost:
            break  # Chances only fall and costs only rise, so no later count can be better.
    lengths = [0] * len(path_chances)
    for _chance, index in ranked[:best_num]:
        lengths[index] += 1
    return lengths


class Pace:
    """The engine's speeds, by its own clock. `token_s` is empty until the costs are measured.

    The gain from drafts depends on the texts, so it is learnt from decoding steps, as the time per
    token relative to a step without drafts.

    The dispatcher places trajectories by these speeds, and rarely moves one afterwards. The times
    per token are therefore averaged over many steps. Averaged over only ten, those of equal
    machines would differ by a third.
    """

    def __init__(self, costs: CostTable, report_smoothing: float = REPORT_SMOOTHING) -> None:
        """`report_smoothing` is larger for an engine that records many steps as one."""
        self._costs = costs
        self._report_smoothing = report_smoothing
        self._ratios: dict[int, float] = {}
        """The time per token relative to a step without drafts, by batch size."""
        self._token_s: dict[int, float] = {}
        """The long-run time per token, by batch size."""
        self._prefilled = 0.0
        self._prefill_s = 0.0
        """Moving averages of prefilled tokens and their time."""

    def forget(self) -> None:
        """Drops all averages, so that the next calibration alone gives the speeds."""
        self._ratios.clear()
        self._token_s.clear()
        self._prefilled = 0.0
        self._prefill_s = 0.0

    def prefilled(self, num_tokens: int, seconds: float) -> None:
        """Records a step that only prefilled."""
        self._prefilled += _SMOOTHING * (num_tokens - self._prefilled)
        self._prefill_s += _SMOOTHING * (seconds - self._prefill_s)

    def decoded(self, batch: int, num_tokens: int, seconds: float) -> None:
        """Records a decoding step and the number of tokens that it committed.

        A step that only scores a one-token prompt commits nothing, and is ignored.
        """
        if not (self._costs.batches and num_tokens):
            return
        ratio = seconds * batch / num_tokens / self._costs.seconds(batch, batch)
        nearest = min(self._costs.batches, key=lambda known: abs(known - batch))
        before = self._ratios.get(nearest, 1.0)
        self._ratios[nearest] = before + _SMOOTHING * (min(ratio, _OUTLIER) - before)
        for size, token_s in self.token_s:
            recent_s = self._costs.seconds(size, size) * self._ratios.get(size, 1.0)
            self._token_s[size] = token_s + self._report_smoothing * (recent_s - token_s)

    @property
    def prefill_tokens_per_s(self) -> float:
        """The prefill speed; 0 before the first prefill."""
        return self._prefilled / self._prefill_s if self._prefill_s else 0.0

    @property
    def token_s(self) -> tuple[tuple[int, float], ...]:
        """(batch size, seconds per token and sequence), ascending."""
        return tuple(
            (batch, self._token_s.get(batch) or self._costs.seconds(batch, batch))
            for batch in self._costs.batches
        )


def _bin(chance: float, length: int) -> int:
    """Bins by probability and by the length's order of magnitude."""
    doublings = min(length.bit_length(), _NUM_LENGTHS) - 1
    return doublings * _NUM_BINS + min(int(chance * _NUM_BINS), _NUM_BINS - 1)
