"""Warnings to an attached script whose steps are wasted.

Each is given once.
"""

from collections import Counter
from collections.abc import Iterator

from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.state import CoreState

WINDOW_S, WINDOW_PERIODS = 60.0, 4
"""The ledger is judged over the longer of these, since a single round may fail."""


class ScriptAdvice:
    """The advice for one attached script."""

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._said: set[str] = set()
        self._since, self._before = node.now, node.ledger.totals()

    def news(self) -> list[str]:
        found = {kind: text for kind, text in self._findings() if kind not in self._said}
        self._said.update(found)
        return list(found.values())

    def _findings(self) -> Iterator[tuple[str, str]]:
        node = self._node
        heard = node.membership.recent_heartbeats(node.now) if node.batches_tag else []
        if twins := [m.name for m, h in heard if h.batches_tag == node.batches_tag]:
            yield "twin", _SAME_BATCHES.format(name=twins[0])
        if accusation := node.faulty.get(node.me):
            yield "named", f"the others leave this script's steps out: {accusation.reason}"
        if node.stands_still or node.is_ending or not node.step_s:
            self._since, self._before = node.now, node.ledger.totals()
        period_s = node.times.inner_steps * (node.plan.pace_s if node.plan else node.swarm_step_s())
        if node.now - self._since > max(WINDOW_S, WINDOW_PERIODS * max(period_s, node.step_s)):
            totals = node.ledger.totals()
            yield from self._judge(totals)
            self._since, self._before = node.now, totals

    def _judge(self, totals: Totals) -> Iterator[tuple[str, str]]:
        node, before = self._node, self._before
        merged, dropped = totals.merged - before.merged, _dropped(totals) - _dropped(before)
        lately = f"in the last {node.now - self._since:.0f} s"
        if dropped.total() > max(0, merged):
            reason = dropped.most_common(1)[0][0]
            yield "dropped", f"most of this script's steps {lately} were not merged: {reason}"
        elif not merged and not node.config.gossip:
            quorum = node.config.times.quorum
            why = (
                f"a merge needs {quorum} members that train"
                if quorum > 1
                else "see the status page"
            )
            yield "waiting", f"none of this script's steps has been merged {lately}; {why}"


_SAME_BATCHES = (
    "the member {name} has begun with the same batches as this script, so together they learn "
    "little more than one; give each member its own seed or its own data"
)


def _dropped(totals: Totals) -> Counter[str]:
    return Counter(totals.rejected) + Counter(totals.lost)
