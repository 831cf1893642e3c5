"""Finds rivals, and remembers what their trials have decided.

A rival refuses our unwitnessed work, and we refuse its lineage, which is lighter. Neither node
would ever adopt the other's. So `ModelCheck` puts the rival's lineage on trial, and keeps it if its
held-out loss is lower than ours.
"""

from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.events import RecordsFetched
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import STRIKE_MAX_S
from p2pdiloco.protocol.wire import Head, Heartbeat, head_of
from p2pdiloco.strategies.quorum import unwitnessed_work
from p2pdiloco.strategies.quorum.state import REFUSED_S, QuorumRegister, QuorumState


class Rivals:
    """Tracks the rival that is on trial, and the work that we have given up for earlier ones."""

    def __init__(self, node: QuorumState) -> None:
        self._node = node
        self.on_trial: PeerId | None = None
        self.contested: list[QuorumRegister] = []
        """The fragments in which the rival on trial has a lineage of its own."""
        self._tried = Backoff(REFUSED_S, STRIKE_MAX_S)
        self._given_up: dict[int, Head] = {}
        """For each fragment, the head of our unwitnessed work that has given way to a rival's."""

    def begin_trial(self, sender: PeerId, heartbeat: Heartbeat) -> bool:
        """Puts the sender on trial if it is a rival whose turn has come. Returns whether it did."""
        node = self._node
        if not (node.config.has_held_out and heartbeat.refuses_work) or heartbeat.is_checking:
            return False
        invite = PeerId(node.invite_of(sender))
        if node.is_ending or not node.ready or not self._tried.over(invite, node.now):
            return False
        heads = zip(node.registers, heartbeat.heads, strict=True)
        self.contested = [r for r, head in heads if unwitnessed_work.is_rival(node, r, head)]
        if self.contested:
            self._tried.begin(invite, node.now)
            self.on_trial = sender
        return bool(self.contested)

    def concede(self) -> None:
        """Remembers the work that we give up, so that its weight does not bring it back."""
        self._given_up |= self._node.trial.heads

    def end_trial(self) -> None:
        self.on_trial = None
        self.contested = []

    def objection_to(self, offer: RecordsFetched) -> str:
        """Returns why a rival's trial, or its outcome, rules out the offer; "" if neither does."""
        node = self._node
        if not offer.records:
            return ""
        register = node.registers[offer.fragment]
        head = offer.records[-1]
        if self.on_trial and register.revert:
            is_from_rival = offer.peer == self.on_trial
            work = unwitnessed_work.find(node, register, offer.records) if is_from_rival else None
            is_level = head.weight[:2] == head_of(register.chain).weight[:2]
            return "" if work and is_level else "another member's unwitnessed work is on trial"
        given_up = (node.trial.heads if self.on_trial else self._given_up).get(offer.fragment)
        if given_up is None or offer.peer in (node.me, node.end.sealed_by):
            return ""
        if unwitnessed_work.is_our_work(node, head) and head.weight[:2] == given_up.weight[:2]:
            return "it holds unwitnessed work that this node has given up"
        return ""
