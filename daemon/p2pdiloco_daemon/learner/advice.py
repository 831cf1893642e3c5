"""Tells an attached script when its steps are wasted, and when it may leave.

Each warning is given once.
"""

from collections import Counter
from collections.abc import Iterator

from p2pdiloco.node import JOIN_PATIENCE_S
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.state import CoreState
from p2pdiloco_daemon.learner.messages import Linger

WINDOW_S, WINDOW_PERIODS = 60.0, 4
"""The ledger is judged over the longer of these, since a single round may fail."""

CHECK_S, LINGER_MAX_S = 60.0, 600.0
"""A script gives its last steps one such window, and time for a check of unwitnessed work."""


class ScriptAdvice:
    """The advice for one attached script."""

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._said: set[str] = set()
        self._since, self._before = node.now, node.ledger.totals()
        self._attached_at, self._linger_s = node.now, 0.0
        self._last_versions: list[int] = []
        """The versions at which the script had no more pending steps."""

    def linger(self) -> Linger | None:
        """Returns how long the script should stay, or None until its loop has ended. The last steps
        count as merged if most of them are, since any round may lose some work in flight."""
        node = self._node
        if (before := node.learner.at_loop_end) is None:
            return None
        is_pending = any(node.ledger.pending)
        if not (is_pending or self._last_versions):
            self._last_versions = [register.version for register in node.registers]
        if (is_pending and node.lacks_quorum) or self._is_passed_on():
            after = node.ledger.totals()
            is_most = 2 * (after.merged - before.merged) >= before.pending
            return Linger(0.0, is_most and not after.pending)
        self._linger_s = self._linger_s or min(LINGER_MAX_S, self._window_s() + CHECK_S)
        return Linger(self._linger_s)

    def _is_passed_on(self) -> bool:
        """Whether the bootstrap peer has the last merges. Without one, or in gossip, where it lags,
        another member will do."""
        node, versions = self._node, self._last_versions
        heard = [h for _, h in node.membership.recent_heartbeats(node.now)]
        first_peers = [h for h in heard if h.is_observer and not node.config.gossip]
        keepers = first_peers or [h for h in heard if h.ready]
        have = (all(h.heads[p].version >= v for p, v in enumerate(versions)) for h in keepers)
        is_alone = not keepers and node.now > self._attached_at + JOIN_PATIENCE_S
        return bool(versions) and (any(have) or is_alone)

    def _window_s(self) -> float:
        node = self._node
        period_s = node.times.inner_steps * (node.plan.pace_s if node.plan else node.swarm_step_s())
        return max(WINDOW_S, WINDOW_PERIODS * max(period_s, node.step_s))

    def news(self) -> list[str]:
        found = {kind: text for kind, text in self._findings() if kind not in self._said}
        self._said.update(found)
        return list(found.values())

    def _findings(self) -> Iterator[tuple[str, str]]:
        node = self._node
        heard = node.membership.recent_heartbeats(node.now) if node.learner.batches_tag else []
        if twins := [m.name for m, h in heard if h.batches_tag == node.learner.batches_tag]:
            yield "twin", _SAME_BATCHES.format(name=twins[0])
        if accusation := node.faulty.get(node.me):
            yield "named", f"the others leave this script's steps out: {accusation.reason}"
        if node.standstill.is_stalled or node.is_ending or not node.step_s:
            self._since, self._before = node.now, node.ledger.totals()
        if node.now - self._since > self._window_s():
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
