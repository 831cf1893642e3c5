"""Measures the engine's speed on real work, for the dispatcher.

The cost table (costs.py) gives the duration of a step by its number of tokens. The gain from drafts
depends on the texts, so it is learnt from decoding steps, as the time per token relative to a step
without drafts.

The dispatcher compares workers by these speeds, and a trajectory stays where it begins. The times
per token are therefore averaged over many steps. Over ten steps, equal machines differ by a third.
"""

from p2pdiloco.rollout.costs import CostTable

_SMOOTHING = 0.1
"""Weight of a new measurement."""
REPORT_SMOOTHING = 0.01
"""Weight of one step in a speed that is reported to the dispatcher."""
_RATIO_MAX = 2.0
"""A token's time is capped at this multiple of the time without drafts, to ignore stalls."""


class Pace:
    """The engine's speeds, by its own clock. `token_s` is empty until the costs are measured."""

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
        self._ratios[nearest] = before + _SMOOTHING * (min(ratio, _RATIO_MAX) - before)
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
