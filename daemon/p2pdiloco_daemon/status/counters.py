"""Turns the totals of the status into Prometheus counters, which start at zero and only rise.

Many totals do neither. The ledger is restored from disk and revised when the lineage changes, and
tables forget their rarest rows. A counter therefore adds up only the increases of its total.
"""

from collections.abc import Hashable, Mapping

type Totals = Mapping[str, Mapping[Hashable, float]]
"""Values by the name of their metric, and then by their labels."""

SERIES_MAX = 256
"""The most label combinations that one metric keeps. Reasons are labels, and each merge may bring a
new one, although the tables keep only 64."""


class Counters:
    """Accumulates the increases of each total since the process started."""

    def __init__(self, restored: Totals) -> None:
        """Starts from the totals that earlier processes have left, which are not counted."""
        self._last = dict(restored)
        self._counted: dict[str, dict[Hashable, float]] = {}

    def take(self, totals: Totals) -> Totals:
        """Adds the increases since the last call, and returns all counters.

        A counter whose total has vanished keeps its value, unless the metric has too many.
        """
        for name in dict.fromkeys([*totals, *self._last]):
            now = totals.get(name, {})
            last = self._last.get(name, {})
            counted = dict(self._counted.get(name, {}))
            self._counted[name] = counted
            for labels, total in now.items():
                counted[labels] = counted.get(labels, 0) + max(0, total - last.get(labels, 0))
            vanished = [labels for labels in counted if labels not in now]
            for labels in vanished[: max(0, len(counted) - SERIES_MAX)]:
                del counted[labels]
            self._last[name] = now
        return dict(self._counted)
