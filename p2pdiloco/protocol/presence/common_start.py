"""Holds the learner before its first step, until enough members are ready (`sync.wait_for`).

Each node decides for itself, and stops waiting when it hears from a node that has started. A faulty
member can therefore start a run early, as it could by training alone, but cannot delay it.
"""

from collections.abc import Sequence
from itertools import islice

from p2pdiloco.display import short_id
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import PauseLearner
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning.learner import is_loaded
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.names import NAMES_SHOWN, name_list
from p2pdiloco.protocol.state import CoreState


class CommonStart:
    """Decides when the wait for the start is over, and until then says who is missing."""

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self.invites = events.InvitesListed()
        self._was_loaded = False

    def update(self, beats: bool) -> bool:
        """Ends the wait if the run may start, and returns whether to send a heartbeat now."""
        node = self._node
        if not node.awaits_start:
            return False
        reason = self._reason_to_start()
        if reason:
            node.awaits_start = False
            node.why_not_started = ""
            # Otherwise the first rounds would take the time spent waiting for a slow step.
            node.learner.stepped_at = node.now
            if not node.is_ending:
                node.do(PauseLearner(False))
                node.note(f"the wait for the start is over: {reason}")
            return True
        is_news = is_loaded(node) != self._was_loaded
        self._was_loaded = is_loaded(node)
        sentence = self._sentence() if beats or is_news else node.why_not_started
        if sentence != node.why_not_started:
            node.why_not_started = sentence
            if sentence:
                node.note(sentence)
        return is_news

    def _reason_to_start(self) -> str | None:
        """Returns why the wait is over, or None if it goes on."""
        node = self._node
        num = node.config.wait_for
        if node.is_ending or node.orders.has_start:
            return "the owner has ordered it"
        heard = [h for _, h in node.membership.recent_heartbeats(node.now, MEMBERS_MAX)]
        num_loaded = int(is_loaded(node)) + sum(h.is_loaded for h in heard)
        if num_loaded >= num:
            return f"{num} of {num} members are ready"
        has_merged = any(register.version > 0 for register in node.registers)
        has_learnt = has_merged or node.config.initial_tokens > 0
        has_begun = has_learnt or not all(h.awaits_start for h in heard)
        return "the run has started" if has_begun else None

    def _sentence(self) -> str:
        """Describes whom the run is waiting for. Returns "" while this node is still loading."""
        node = self._node
        num = node.config.wait_for
        if node.has_learner and not is_loaded(node):
            return ""
        known = node.membership.members.values()
        heard = [(m, m.heartbeat) for m in known if m.heartbeat and m.heartbeat.has_learner]
        loaded = {m.peer for m, h in heard if m.alive(node.now) and h.is_loaded}
        loading = {m.peer: "still loading" for m, _ in heard if m.alive(node.now)}
        away = {m.peer: "offline" for m, _ in heard if not m.alive(node.now)}
        names_by_stage: dict[str, list[str]] = {}
        for peer, stage in {**loading, **away, **self.invites.stages}.items():
            if peer not in loaded and peer != node.config.me:
                names_by_stage.setdefault(stage, []).append(self._name(peer))
        ready = int(is_loaded(node)) + len(loaded)
        parts = [f"{ready} of {num} members {'is' if ready == 1 else 'are'} ready"]
        for stage, names in islice(names_by_stage.items(), NAMES_SHOWN):
            parts.append(f"{_names_with_verb(names)} {stage}")
        missing = num - ready - sum(map(len, names_by_stage.values()))
        if missing > 0:
            parts.append(f"{missing} {'has' if missing == 1 else 'have'} not joined yet")
        unused = self.invites.unused
        if missing > 0 and unused:
            invites = "invites" if len(unused) > 1 else "invite"
            parts.append(f"nobody has used the {invites} of {name_list(unused)}")
        remedy = " `p2pdiloco start` starts without them." if node.config.is_owner else ""
        return f"Waiting to start: {'; '.join(parts)}.{remedy}"

    def _name(self, peer: PeerId) -> str:
        member = self._node.membership.members.get(peer)
        return self.invites.names.get(peer) or (member.name if member else short_id(peer))


def _names_with_verb(names: Sequence[str]) -> str:
    return f"{name_list(names)} {'is' if len(names) == 1 else 'are'}"
