"""Adopts another member's state, since gossip leaves each with its own.

At the end of the run each member finishes its round, and all then adopt the same model: the sealed
one, else one that is confirmed, else the one with the most rounds. Until then an observer copies
some member's state from time to time.
"""

from collections.abc import Sequence

from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.seal import rank_of
from p2pdiloco.protocol.state import UNBELIEVED_AFTER, CoreState
from p2pdiloco.protocol.state_fetcher import StateFetcher
from p2pdiloco.protocol.wire import Head, Heartbeat

FOLLOW_ROUNDS = 32
"""The rounds by which an observer may lag. Its copies then add a quarter of one member's Mix1."""
SPARSE_FOLLOW_ROUNDS = 256
"""The lag for adaptive rounds with sparse differences, which are smaller and more frequent."""


class Adoption:
    def __init__(self, node: CoreState, fetcher: StateFetcher) -> None:
        self.node, self._fetcher = node, fetcher
        self.is_open = False
        """Whether the last round is over, so that a better final model replaces ours."""

    def better_model(self) -> tuple[Sequence[Head], list[PeerId]] | None:
        """Returns the best final model and its holders, unless that is ours."""
        node = self.node
        offers = {
            member.peer: (heartbeat.is_confirmed, rank_of(heartbeat.heads), heartbeat.heads)
            for member, heartbeat in node.membership.recent_heartbeats(node.now)
            if heartbeat.is_drained and node.may_follow(member.peer)
            if node.unhelpful.count(member.peer) < UNBELIEVED_AFTER or node.may_ask(member.peer)
        }
        ours = (node.is_confirmed, rank_of(node.heads), node.heads)
        best = max(offers.values(), default=ours)
        if best[2] == node.heads or (best < ours and not node.end.sealed_by):
            return None
        return best[2], [peer for peer, offer in offers.items() if offer[2] == best[2]]

    def beat(self) -> None:
        node = self.node
        if self.is_open and (better := self.better_model()):
            heads, holders = better
            for register, ours, theirs in zip(node.registers, node.heads, heads, strict=True):
                if ours != theirs:
                    self._fetcher.ask(register, node.rng.choice(holders))
        elif node.is_agreed:
            for register in node.registers:
                node.ledger.share(register.index, register.version)

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        node = self.node
        if node.config.is_observer and not node.is_ending:
            lag = SPARSE_FOLLOW_ROUNDS if node.plan and node.plan.density else FOLLOW_ROUNDS
            for register, head in zip(node.registers, heartbeat.heads, strict=True):
                if head.version >= register.version + lag:
                    self._fetcher.ask(register, sender)

    def wanted(
        self, register: FragmentProgress, offered: Sequence[SnapshotInfo]
    ) -> list[SnapshotInfo] | None:
        """Returns the snapshots that may replace our valid state; None if it is to stay."""
        node = self.node
        if self.is_open and (better := self.better_model()):
            head = better[0][register.index]
            return [s for s in offered if (s.version, s.state_digest) == head[:2]]
        if node.config.is_observer and not node.is_ending:
            return [s for s in offered if s.version > register.version]
        return None
