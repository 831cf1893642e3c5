"""Collects what the bootstrap peer knows about members, for the members file and status page.

Each source of facts writes its own fields of a member's `MemberEntry`:

    take_gate      the invite, the admission and refused requests, from the admission gate
    take_node      the name, liveness, orders, merged tokens and faults, from the core
    take_self      the name, liveness and orders of the owner's own node, if that trains
    take_tunnels   whether the member has a tunnel, from the network
    take_relays    whether it is a dedicated relay, from the network
    MemberStages   the stage, progress, obstacle and result that the member reports (via `update`)

`members_writer.py` has all of them refreshed before each write of the file. `update` is also called
by `order_delivery.py` in a peer without a core. Facts about the whole run, such as this peer's
addresses, go through `update_run`.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain

from p2pdiloco.node import Node
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco.protocol.state import Condition
from p2pdiloco_bootstrap.membership.addresses import is_public, is_relayed
from p2pdiloco_bootstrap.membership.certificate import Refusal
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MemberEntry, MembersFile
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OWNER_NAME
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_label import label_of
from p2pdiloco_daemon.status.whole_run import Account
from p2pdiloco_daemon.system.waiting import Changes

MEMBERS_KEPT = 16
"""The members file lists the addresses of this many members, for use in invites and orders."""
ADDRESSES_KEPT = 6
"""The members file lists this many addresses of each such member."""

_NEW_INVITE = "`p2pdiloco invite` makes a new one."
_ADVICE = {
    Refusal.OLDER: "They must update it, and are told so.",
    Refusal.NEWER: "Update yours, and start the run again.",
}
"""What the owner is told about a refusal that a new invite would not mend."""


class MemberRegistry:
    """Holds an entry for each known peer, and the facts about the whole run.

    It begins with the members file that was saved before a restart.
    """

    def __init__(self, saved: MembersFile | None) -> None:
        self.entries = {entry.peer: entry for entry in saved.members} if saved else {}
        """The entries by peer id."""
        self.run = MembersFile(member_addresses=saved.member_addresses if saved else ())
        """The next members file, without the members and the time that `file` adds."""
        self.changes = Changes()
        self._refused_before = {peer: e.requests_refused for peer, e in self.entries.items()}
        """The refused requests before this start. The gate counts only those since."""
        self._present: set[str] = set()
        """The members that were alive at the last call of `news`."""
        for peer in self.entries:
            self.update(peer, is_alive=False)

    def update(self, peer: str, **facts: object) -> None:
        """Sets fields of a peer's `MemberEntry`, and creates the entry if that changes anything."""
        entry = self.entries.get(peer) or MemberEntry(peer=peer)
        if any(getattr(entry, name) != value for name, value in facts.items()):
            self.entries[peer] = entry.model_copy(update=facts)
            self.changes.notify()

    def update_run(self, **facts: object) -> None:
        """Sets fields of the `MembersFile`."""
        self.run = self.run.model_copy(update=facts)
        self.changes.notify()

    def take_relays(self, relays: tuple[str, ...]) -> None:
        """Records the dedicated relays that are connected. They send no heartbeats."""
        self.update_run(relays=relays)
        for relay in relays:
            self.update(relay, has_relayed=True, last_seen=time.time())

    def take_gate(self, gate: Gate, invite_names: Mapping[str, str]) -> None:
        """Records the certificates and refusals that this process has seen."""
        for peer, certificate in gate.certificates.items():
            invite = certificate.invite
            name = invite_names.get(certificate.invite, "")
            self.update(peer, invite=invite, invite_name=name, admitted_at=certificate.admitted_at)
        for peer, count in gate.refusals_by_peer.items():
            self.update(peer, requests_refused=self._refused_before.get(peer, 0) + count)
        refused = []
        for invite, (peer, refusal) in gate.refused_invites.items():
            has_other_version = refusal in _ADVICE
            is_newcomer = not (peer in self.entries and self.entries[peer].is_member)
            if (has_other_version or is_newcomer) and refusal is not Refusal.REVOKED:
                label = label_of(peer, invite_names.get(invite, ""), "")
                advice = _ADVICE.get(refusal, _NEW_INVITE)
                refused.append(f"{label} has tried to join with {refusal.value}. {advice}")
        self.update_run(refused_newcomers=tuple(refused))

    def take_addresses(self, members: Iterable[Sequence[str]]) -> None:
        """Records the live members' addresses, public ones first. With none, the old ones stay."""
        ranked = [sorted(each, key=_rank)[:ADDRESSES_KEPT] for each in members if each]
        ranked.sort(key=lambda each: _rank(each[0]))
        if ranked:
            self.update_run(member_addresses=tuple(chain.from_iterable(ranked[:MEMBERS_KEPT])))

    def take_tunnels(self, has_tunnel: Callable[[str], bool]) -> None:
        """Records which members have a tunnel. One that gave up while joining does not count."""
        for peer, entry in list(self.entries.items()):
            if entry.is_alive or entry.is_joining:
                self.update(peer, has_tunnel=has_tunnel(peer))
            elif not entry.name:  # A name comes with the first heartbeat.
                self.update(peer, has_tunnel=False)

    def take_node(self, node: Node, tokens: Mapping[str, int], refusals: Mapping[str, int]) -> None:
        """Records what the core knows of the members and the run.

        `tokens` and `refusals` are each peer's merged tokens and refused contributions, summed over
        the fragments. Peers that are known only from other members' gossip get no entry.
        """
        heads = node.read.heads()
        flagged = node.read.defences().flagged
        to_unix_time = time.time() - node.read.now()  # The core's clock has another origin.
        for member in node.read.members():
            beat = member.heartbeat
            if beat:
                num_orders, _checksum = beat.orders or (0, 0)
                self.update(member.peer, name=member.name, num_orders=num_orders)
                has_same_model = beat.is_drained and beat.heads == heads
                self.update(
                    member.peer, wants_credit=beat.wants_credit, has_final_model=has_same_model
                )
            if member.peer in self.entries and member.last_news_at > float("-inf"):
                self.update(member.peer, last_seen=to_unix_time + member.last_news_at)
        for peer in map(PeerId, {*self.entries, *tokens, *refusals}):
            self.update(
                peer,
                is_alive=node.read.is_alive(peer),
                tokens_merged=tokens.get(peer, 0) // node.config.num_fragments,
                contributions_refused=refusals.get(peer, 0),
                accusation=flagged[peer].reason if peer in flagged else None,
            )
        self.update_run(
            tokens_per_s=node.read.speed().tokens_per_s,
            versions=tuple(
                max(0, each.version, each.newest_seen) for each in node.read.fragments()
            ),
            tokens_merged=node.read.progress().tokens_merged,
            is_finished=node.condition is Condition.FINISHED,
        )

    def take_self(self, node: Node) -> None:
        """Lists the owner's node among the members, which it is if it trains."""
        has_learner = node.read.training().has_learner
        me = node.config.me
        self.update(me, name=OWNER_NAME, invite_name=OWNER_NAME, is_alive=has_learner)
        self.update(me, num_orders=len(node.read.orders().orders), has_final_model=node.is_finished)

    def news(self, node: Node) -> list[str]:
        """Returns a line for each member that has come or gone since the last call."""
        before = self._present
        self._present = {p for p, entry in self.entries.items() if entry.is_alive and entry.name}
        self._present.discard(node.config.me)
        lines = []
        for peer in sorted((before ^ self._present) & self.entries.keys()):
            member = node.read.member(PeerId(peer))
            if peer in self._present:
                how = "is here"
            elif member and member.has_left:
                how = "has left"
            else:
                how = "is silent"
            entry = self.entries[peer]
            lines.append(f"member {label_of(peer, entry.invite_name, entry.name)} {how}")
        return lines

    def file(self, is_running: bool) -> MembersFile:
        """Returns the members file to write, and forgets the least important entries over the
        limit."""
        entries = sorted(self.entries.values(), key=_importance, reverse=True)[:MEMBERS_MAX]
        self.entries = {entry.peer: entry for entry in entries}
        facts = {"written_at": time.time(), "is_running": is_running, "members": tuple(entries)}
        return self.run.model_copy(update=facts)

    def invite_name_of(self, peer: str) -> str | None:
        if peer not in self.entries:
            return None
        return self.entries[peer].invite_name or None

    def accounts(self, orders: OrderLog) -> list[Account]:
        """Returns the members' accounts, without relays and peers that were only ever refused."""
        return [
            Account(
                peer=entry.peer,
                name=entry.name,
                invite_name=entry.invite_name or None,
                tokens_merged=entry.tokens_merged,
                last_seen_s=entry.last_seen and max(0.0, time.time() - entry.last_seen),
                is_revoked=orders.revocation_of(entry.peer, entry.invite) is not None,
                is_joining=entry.is_joining,
                stage=entry.stage,
                download=entry.download,
                work=entry.work,
                obstacle=entry.obstacle,
                advice=entry.advice,
            )
            for entry in self.entries.values()
            if entry.is_member and not entry.is_relay
        ]


def _rank(address: str) -> tuple[bool, bool]:
    """Returns a sort key that puts public addresses first, then relayed, then private ones."""
    return not is_public(address), not is_relayed(address)


def _importance(entry: MemberEntry) -> tuple[bool, int, float, str]:
    return entry.invite is not None, entry.tokens_merged, entry.last_seen or 0.0, entry.peer
