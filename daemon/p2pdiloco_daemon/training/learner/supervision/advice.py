"""Tells an attached script when its steps are being wasted, and when it may exit.

The advice is derived from the node's core, mostly from its ledger of pending, merged, rejected and
lost tokens. Each kind of warning is given once.
"""

from collections import Counter
from collections.abc import Iterator

from p2pdiloco.node import JOIN_PATIENCE_S, Node
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco_daemon.training.learner.messages import Linger

WINDOW_S = 60.0
"""The shortest window of time over which the ledger is judged."""
WINDOW_PERIODS = 4
"""The window also spans at least this many periods, because a single round may fail without
anything being wrong."""

CHECK_S = 60.0
"""After its loop, a script waits for one window plus this time. The time lets another node check
work that this one has merged alone, before it accepts that work."""
LINGER_MAX_S = 600.0
"""The longest time that a script waits after its loop."""


class ScriptAdvice:
    """Works out the warnings for one attached script, and how long the script should stay."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._kinds_given: set[str] = set()
        self._window_started_at = node.read.now()
        self._totals_before = node.read.script().tokens
        self._attached_at = node.read.now()
        self._linger_s = 0.0
        self._last_versions: list[int] = []
        """Each fragment's version when, after the script's loop, no token was pending any more. The
        list is empty until then."""

    def linger(self) -> Linger | None:
        """Returns how long the script should stay, or None while its training loop still runs.

        Once the script may exit, `Linger.is_merged` says whether its last steps count as merged.
        They do if none of their tokens is pending and at least half were merged, because any round
        may lose some of the work in flight.
        """
        node = self._node
        script = node.read.script()
        before = script.tokens_at_loop_end
        if before is None:
            return None
        is_pending = script.has_pending_tokens
        if not (is_pending or self._last_versions):
            self._last_versions = [fragment.version for fragment in node.read.fragments()]
        if (is_pending and node.read.rounds().lacks_quorum) or self._is_passed_on():
            after = script.tokens
            is_mostly_merged = 2 * (after.merged - before.merged) >= before.pending
            return Linger(0.0, is_mostly_merged and not after.pending)
        if not self._linger_s:
            self._linger_s = min(LINGER_MAX_S, self._window_s() + CHECK_S)
        return Linger(self._linger_s)

    def _is_passed_on(self) -> bool:
        """Returns whether another node holds the last merges, or there is no node to hold them.

        If a bootstrap peer is heard, only bootstrap peers count, and otherwise all ready members
        do. In gossip the bootstrap peer lags behind, so it is treated as not heard.
        """
        if not self._last_versions:
            return False
        node = self._node
        heard = [heartbeat for _, heartbeat in node.read.heard()]
        bootstrap_peers = [each for each in heard if each.is_owner and not node.config.gossip]
        holders = bootstrap_peers or [each for each in heard if each.ready]
        if not holders:
            return node.read.now() > self._attached_at + JOIN_PATIENCE_S
        return any(self._has_last_merges(holder) for holder in holders)

    def _has_last_merges(self, heartbeat: Heartbeat) -> bool:
        """Returns whether the heartbeat's sender holds the merges of the script's last steps."""
        return all(
            heartbeat.heads[p].version >= version for p, version in enumerate(self._last_versions)
        )

    def _window_s(self) -> float:
        """Returns the length of the window over which the ledger is judged."""
        read = self._node.read
        return max(WINDOW_S, WINDOW_PERIODS * max(read.rounds().period_s, read.training().step_s))

    def news(self) -> list[str]:
        """Returns the warnings that apply now and have not been given before."""
        found = {kind: text for kind, text in self._findings() if kind not in self._kinds_given}
        self._kinds_given.update(found)
        return list(found.values())

    def _findings(self) -> Iterator[tuple[str, str]]:
        """Yields the kind and text of each warning that applies, and starts a new window if due."""
        node = self._node
        script = node.read.script()
        training = node.read.training()
        own_tag = script.batches_tag
        heard = node.read.heard() if own_tag else []
        twins = [member.name for member, heartbeat in heard if heartbeat.batches_tag == own_tag]
        if twins:
            yield "twin", _SAME_BATCHES.format(name=twins[0])
        accusation = node.read.defences().flagged.get(node.config.me)
        if accusation:
            yield "flagged", f"the others leave this script's steps out: {accusation.reason}"
        # A window is judged only if the script was meant to train and took steps throughout.
        if training.is_stalled or node.read.progress().is_ending or not training.step_s:
            self._begin_window(script.tokens)
        if node.read.now() - self._window_started_at > self._window_s():
            yield from self._judge(script.tokens)
            self._begin_window(script.tokens)

    def _begin_window(self, totals: Totals) -> None:
        self._window_started_at = self._node.read.now()
        self._totals_before = totals

    def _judge(self, totals: Totals) -> Iterator[tuple[str, str]]:
        """Yields a warning if the window's steps were mostly dropped, or none was merged."""
        node = self._node
        merged = totals.merged - self._totals_before.merged
        dropped = _dropped(totals) - _dropped(self._totals_before)
        lately = f"in the last {node.read.now() - self._window_started_at:.0f} s"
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
