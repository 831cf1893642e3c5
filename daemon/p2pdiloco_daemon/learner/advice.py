"""Tells an attached script when its steps are being wasted, and when it may exit.

The advice is derived from the state of the node's core. Each kind of warning is given once.
"""

from collections import Counter
from collections.abc import Iterator

from p2pdiloco.node import JOIN_PATIENCE_S
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.state import CoreState
from p2pdiloco_daemon.learner.messages import Linger

WINDOW_S, WINDOW_PERIODS = 60.0, 4
"""The ledger is judged over a window of this many seconds or periods, whichever is longer. A single
round may fail without anything being wrong."""

CHECK_S, LINGER_MAX_S = 60.0, 600.0
"""After its loop, a script waits for one such window plus `CHECK_S`, which leaves time for a trial
of unwitnessed work. It never waits longer than `LINGER_MAX_S`."""


class ScriptAdvice:
    """Works out the warnings for one attached script, and how long the script should stay."""

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._said: set[str] = set()
        self._since, self._before = node.now, node.ledger.totals()
        self._attached_at, self._linger_s = node.now, 0.0
        self._last_versions: list[int] = []
        """Each fragment's version at the moment when the script's last pending steps were
        settled."""

    def linger(self) -> Linger | None:
        """Returns how long the script should stay, or None while its training loop still runs.

        The script's last steps count as merged if at least half of their tokens were merged,
        because any round may lose some of the work in flight.
        """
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
        """Returns whether another node holds the last merges, or there is no node to hold them.

        That node must be the bootstrap peer. Any ready member will do if no bootstrap peer is
        heard, or if the run gossips, because the bootstrap peer then lags behind.
        """
        node, versions = self._node, self._last_versions
        heard = [h for _, h in node.membership.recent_heartbeats(node.now)]
        first_peers = [h for h in heard if h.is_observer and not node.config.gossip]
        keepers = first_peers or [h for h in heard if h.ready]
        have = (all(h.heads[p].version >= v for p, v in enumerate(versions)) for h in keepers)
        is_alone = not keepers and node.now > self._attached_at + JOIN_PATIENCE_S
        return bool(versions) and (any(have) or is_alone)

    def _window_s(self) -> float:
        """Returns the length of the window over which the ledger is judged."""
        node = self._node
        period_s = node.times.inner_steps * (node.plan.pace_s if node.plan else node.swarm_step_s())
        return max(WINDOW_S, WINDOW_PERIODS * max(period_s, node.step_s))

    def news(self) -> list[str]:
        """Returns the warnings that apply now and have not been given before."""
        found = {kind: text for kind, text in self._findings() if kind not in self._said}
        self._said.update(found)
        return list(found.values())

    def _findings(self) -> Iterator[tuple[str, str]]:
        """Yields the kind and text of each warning that applies, and starts a new window if due."""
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
        """Yields a warning if the window's steps were mostly dropped, or none was merged."""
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
    """Returns the tokens that were rejected or lost, by reason."""
    return Counter(totals.rejected) + Counter(totals.lost)
