"""Asks donors for a fragment's state, when the node joins, falls behind, or finds it damaged.

A *donor* is any peer that holds the fragment, or this node's own disk. We first request its merge
records. A *catch-up* then loads a snapshot, replays merges, or does both.

Each fragment has at most one request and one catch-up under way, and a failure leads to a backoff.
Each strategy has a subclass, which decides which of a donor's states to trust.

The functions below the class say whom a node may ask.
"""

from p2pdiloco.display import short_id
from p2pdiloco.protocol import events, rollback
from p2pdiloco.protocol.actions import FetchRecords
from p2pdiloco.protocol.backoff import backoff_s
from p2pdiloco.protocol.ending import would_reopen
from p2pdiloco.protocol.ids import PeerId, sentence
from p2pdiloco.protocol.learning.learner import hand_over
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.lineage import RECORDS_KEPT
from p2pdiloco.protocol.state import RETRY_MAX_S, RETRY_S, CoreState
from p2pdiloco.protocol.wire import Head

CATCH_UPS_MAX = 4
"""The most concurrent requests and catch-ups, which bounds a joining node's memory and downlink.

This many are allowed for snapshots, and as many again for merges.
"""
REPLAY_TRIES = 3
"""A replay of merges is tried this often before a snapshot is fetched.

A snapshot is as large as sixty sparse merges.
"""
DONORS_MAX = 8
"""The most donors that one catch-up tries."""
UNBELIEVED_AFTER = 3
"""After this many consecutive failures, the heads that a peer announces are ignored."""
ANSWER_S = 20.0
"""A request times out after this, so that a slow donor does not keep us from asking others."""


class StateFetcher:
    """Requests records from donors, and handles the failures of requests and catch-ups."""

    def __init__(self, node: CoreState):
        self.node = node

    def poll(self) -> None:
        """Times out requests, and notes the newest versions that members hold."""
        node = self.node
        for register in node.registers:
            if register.asked and node.now > register.asked_at + ANSWER_S + node.membership.lag_s:
                self.back_off(register, register.asked, "the request for records timed out")
            if register.newest_seen != register.version:
                newer = (head.version for head in better_heads(node, register))
                register.newest_seen = max(newer, default=register.version)
            if register.is_corrupt:
                self.ask(register, node.me)

    def ask(self, register: FragmentProgress, peer: PeerId) -> None:
        """Requests the peer's records, unless the fragment is busy or either is in backoff."""
        node = self.node
        if (
            register.busy
            or self._is_full(register)
            or node.now < register.retry_at
            or node.has_left
        ):
            return
        if not may_ask(node, peer):
            return
        depth = RECORDS_KEPT if register.is_corrupt else 0
        self._fetch(register, peer, max(0, register.version - depth))

    def may_replay(self, register: FragmentProgress) -> bool:
        """Returns whether to try replaying the missing merges, which donors may no longer have."""
        return register.failures < REPLAY_TRIES

    def _is_full(self, register: FragmentProgress | None = None) -> bool:
        """Returns whether the limit on concurrent downloads is reached.

        Snapshots and merges have limits of their own. A snapshot may take minutes, during
        which the merges of our other fragments would drop out of the donors' logs. The answer is
        for the kind of download that `register` needs, or for merges if it is None.

        A download that is skipped is not lost, because later heartbeats announce it again.
        """
        busy = [r for r in self.node.registers if r.busy]
        if len(busy) >= 2 * CATCH_UPS_MAX:
            return True
        needs_state = register is not None and self._needs_state(register)
        of_same_kind = [r for r in busy if self._needs_state(r) == needs_state]
        return len(of_same_kind) >= CATCH_UPS_MAX

    def _needs_state(self, register: FragmentProgress) -> bool:
        """Returns whether the fragment is downloading a snapshot, or will have to."""
        if register.catch_up:
            return register.catch_up.action.snapshot is not None
        return register.chain is None or register.is_corrupt or not self.may_replay(register)

    def _fetch(self, register: FragmentProgress, peer: PeerId, after: int) -> None:
        register.asked = peer
        register.asked_after = after
        register.asked_at = self.node.now
        self.node.do(FetchRecords(peer, register.index, after))

    def records_failed(self, event: events.RecordsFailed) -> None:
        register = self.node.registers[event.fragment]
        if register.asked == event.peer:
            self.back_off(register, event.peer, f"no records: {event.reason}")

    def state_damaged(self, event: events.StateDamaged) -> None:
        """Stops using the state, and reloads it from our own disk or from a peer."""
        node = self.node
        register = node.registers[event.fragment]
        if register.is_corrupt or register.version != event.version:
            return
        register.damaged += 1
        node.note(
            f"fragment {register.index} v{register.version} was damaged in memory and is being "
            f"replaced"
        )
        self._mark_corrupt(register)
        self.ask(register, node.me)

    def _mark_corrupt(self, register: FragmentProgress) -> None:
        """Marks the fragment's state as unusable until it is reloaded.

        The learner may hold the same corrupt values, so it will be given the fragment again.
        """
        register.is_corrupt = True
        register.handed_digest = None

    def catch_up_failed(self, event: events.CatchUpFailed) -> None:
        """Backs off from the fragment and its donor, and gives the learner the version reached."""
        node = self.node
        register = node.registers[event.fragment]
        pending = register.catch_up
        register.catch_up = None
        assert pending, f"fragment {event.fragment} was not being caught up"
        register.failures += 1
        pause_s = backoff_s(RETRY_S, register.failures, RETRY_MAX_S)
        register.retry_at = node.now + pause_s
        node.failed_donors.begin(pending.source, node.now)
        reason = sentence(event.reason)
        node.note(f"fragment {register.index}: {reason}; next try in {pause_s:.1f} s")
        if register.chain:
            hand_over(node, register)

    def back_off(self, register: FragmentProgress, peer: PeerId, reason: str) -> None:
        """Stops asking this peer for a while. Others may be asked at once."""
        register.asked = None
        pause_s = self.node.failed_donors.begin(peer, self.node.now)
        if peer == self.node.me and register.index in self.node.rolling_back:
            return  # This is not worth a note, as few nodes still have a rollback's target on disk.
        self.node.note(
            f"fragment {register.index}: {sentence(reason)}; {short_id(peer)} is not asked "
            f"again for {pause_s:.1f} s"
        )


def may_follow(node: CoreState, peer: PeerId) -> bool:
    """Returns whether the peer's lineage may replace ours. The strategy then judges its records."""
    if node.end.sealed_by:
        # Only the sealed model is followed, even if the learner of its node is flagged.
        is_heeded = peer == node.end.sealed_by and node.bans.over(peer, node.now)
    else:
        is_heeded = node.is_trusted(peer)
    if not is_heeded:
        return False
    member = node.membership.members.get(peer) if node.is_ending else None
    heads = member.heartbeat.heads if member and member.heartbeat else ()
    return not (heads and would_reopen(node, min(head.tokens_total for head in heads)))


def may_ask(node: CoreState, peer: PeerId) -> bool:
    """Returns whether we may follow the peer, and it has not just failed to serve us."""
    return may_follow(node, peer) and node.failed_donors.over(peer, node.now)


def better_heads(node: CoreState, register: FragmentProgress) -> list[Head]:
    """Returns the heads of live, trusted members that are newer or heavier than ours."""
    p = register.index
    return [
        heartbeat.heads[p]
        for member, heartbeat in node.membership.recent_heartbeats(node.now)
        if register.gains_from_head(heartbeat.heads[p])
        and rollback.allows(node, p, heartbeat.heads[p])
        # In gossip, a node without a learner only has a lagging copy.
        and (heartbeat.has_learner or not node.config.gossip)
        and may_follow(node, member.peer)
        and node.failed_donors.count(member.peer) < UNBELIEVED_AFTER
    ]


def returns_to_fallback(node: CoreState, fragment: int) -> bool:
    """Returns whether reloading the fragment from our disk takes the fallback, if any.

    The fallback is the old model, which is kept during a trial or a change of lineage. The
    owner's rollback never returns to it.
    """
    if fragment in node.rolling_back:
        return False
    return node.change is None or node.change.is_given_up or fragment in node.trial.heads
