"""Ends a run in order: stop the learner, merge the last work, wait until all hold the result.

Whether the run is at its end follows from the orders and the lineage alone, so an amendment or a
rollback can take it up again. Once the first peer has seen the members agree, it *seals* the model:
a member that returns later takes that model, however much it has trained in the meantime.
"""

from typing import Protocol

from p2pdiloco.protocol.actions import PauseLearner
from p2pdiloco.protocol.membership import SUSPECT_MAX_S
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Heartbeat

WITNESSES_MAX = 16
"""A node compares its model with that of the members that it heard last."""
LINGER_HEARTBEATS = 3
"""Agreement must last this long, so that the others see it too."""
STRAGGLERS_S = 120.0
"""Members that lack the final model are served for this long."""
ALONE_S = 45.0
"""A node that has heard nobody confirm its model looks for this long for a newer one."""


class Progress(Protocol):
    """What the end needs to know of the strategy."""

    @property
    def tokens_merged(self) -> int: ...
    @property
    def is_drained(self) -> bool: ...


class Ending:
    """`explanation` says what the end waits for, or how it went."""

    def __init__(self, node: CoreState, progress: Progress) -> None:
        self.node, self._progress = node, progress
        self.is_finished = False
        self.explanation = ""
        self.confirmed: list[str] = []
        """The digests of the heads on which other members were last seen to agree with us."""
        self._drained_at: float | None = None
        self._agreed_at: float | None = None

    @property
    def is_confirmed(self) -> bool:
        """Whether other members were seen to end with the model that we hold."""
        return self.confirmed == self._digests()

    def update(self) -> None:
        """Stops the learner when the end is reached, and resumes it if the end has moved."""
        node, is_reached = self.node, self._is_reached()
        if is_reached == node.is_ending:
            return
        node.ending_since = node.now if is_reached else None
        node.do(PauseLearner(is_reached))
        node.note("the run has reached its end" if is_reached else "the run goes on")
        self._wait("merging the last work" if is_reached else "")
        sealed_before = is_reached and node.config.is_observer and self.is_confirmed
        node.sealed_by = node.me if sealed_before else None

    def beat(self) -> None:
        """Looks whether the node is finished; once per heartbeat period."""
        node = self.node
        if not node.is_ending:
            return
        if node.sealed_by and not node.is_alive(node.sealed_by):
            node.sealed_by = None
        if node.sealed_by == node.me:
            self._finish()
        elif not self._holds_newest():
            self._wait("fetching the newest model")
        elif not (node.sealed_by or self._progress.is_drained):
            self._wait("merging the last work")
        else:
            self._await_agreement()

    def _is_reached(self) -> bool:
        orders, end = self.node.orders, self.node.end_tokens
        if orders and orders.has_finish:
            return True
        return end is not None and self._progress.tokens_merged >= end

    def _holds_newest(self) -> bool:
        node = self.node
        if not all(r.chain and not r.distrusted and not r.pursuit for r in node.registers):
            return False
        return bool(node.config.gossip) or not any(map(node.better_heads, node.registers))

    def _wait(self, explanation: str) -> None:
        self.is_finished, self.explanation = False, explanation
        self._drained_at = self._agreed_at = None

    def _await_agreement(self) -> None:
        node, digests, witnesses = self.node, self._digests(), self._witnesses()
        if self._drained_at is None:
            self._drained_at = node.now
        waited_s = (node.now - self._drained_at) / node.membership.slowness
        agreeing = sum(h.is_ending and [x.digest for x in h.heads] == digests for h in witnesses)
        if agreeing:
            self.confirmed = digests
        behind = len(witnesses) - agreeing
        if behind and waited_s < STRAGGLERS_S:
            self._agreed_at = None
            self.explanation = f"{behind} of the other nodes do not hold the final model yet"
        elif not self.is_confirmed and waited_s < ALONE_S:
            self._agreed_at = None
            self.explanation = "looking for other nodes that may hold a newer model"
        elif self._agreed_at is None:
            self._agreed_at, self.explanation = node.now, "confirming the final model"
        elif node.now >= self._agreed_at + LINGER_HEARTBEATS * node.membership.heartbeat_s:
            self._finish()

    def _finish(self) -> None:
        node = self.node
        self.explanation = (
            "other nodes have confirmed the final model"
            if self.is_confirmed
            else "no other node could confirm that this is the final model"
        )
        if not self.is_finished:
            node.note(f"the run is finished; {self.explanation}")
        self.is_finished = True
        if node.config.is_observer and self.is_confirmed:
            node.sealed_by = node.me

    def _witnesses(self) -> list[Heartbeat]:
        """Members that fell silent lately count too, so that a short outage leaves none behind."""
        node = self.node
        voices = node.membership.voices(node.now - SUSPECT_MAX_S, WITNESSES_MAX)
        return [h for m, h in voices if m.peer not in node.named]

    def _digests(self) -> list[str]:
        return [r.chain.digest if r.chain else "" for r in self.node.registers]
