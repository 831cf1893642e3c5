"""Prometheus counters, which start at zero with the process and only rise.

Many totals of the status do neither. The ledger is restored from disk and revised when the lineage
changes, and tables forget their rarest rows. A counter adds up the rises of such a total.
"""

from collections.abc import Hashable, Mapping
from typing import TypeAlias

Totals: TypeAlias = Mapping[str, Mapping[Hashable, float]]
"""By the name of the metric, and then by its labels."""

SERIES_MAX = 256
"""Per metric. Reasons are labels, and each merge may bring a new one; tables keep 64 of them."""


class Counters:
    def __init__(self, restored: Totals) -> None:
        """`restored` are the totals that earlier processes have left."""
        self._last = dict(restored)
        self._counted: dict[str, dict[Hashable, float]] = {}

    def take(self, totals: Totals) -> Totals:
        """Returns the counters, those of totals that have vanished included."""
        for name in dict.fromkeys([*totals, *self._last]):
            now, last = totals.get(name, {}), self._last.get(name, {})
            counted = self._counted[name] = dict(self._counted.get(name, {}))
            for labels, total in now.items():
                counted[labels] = counted.get(labels, 0) + max(0, total - last.get(labels, 0))
            vanished = [labels for labels in counted if labels not in now]
            for labels in vanished[: max(0, len(counted) - SERIES_MAX)]:
                del counted[labels]
            self._last[name] = now
        return dict(self._counted)
