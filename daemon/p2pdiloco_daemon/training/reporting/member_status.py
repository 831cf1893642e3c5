"""Names the members in messages, and lists them in the status."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pdiloco.display import short_id
from p2pdiloco.node import Node
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning.speed import speed_in
from p2pdiloco.protocol.names import DEFAULT_INVITE
from p2pdiloco.views import MemberView
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.storage.node_storage import NodeStorage

INVITE_SHOWN = 8
"""The number of characters that are shown of an invite's id."""


@dataclass(frozen=True)
class MemberNames:
    """Chooses among a member's own name, its invite's name and its id."""

    node: Node
    storage: NodeStorage
    invite_name_of: Callable[[PeerId], str | None]
    """Only the bootstrap peer knows the names of invites."""

    def by_short_id(self) -> dict[str, str]:
        """Returns the name by which messages call each member, and this node."""
        names = dict(self.storage.member_names)
        names |= {member.peer: self._in_messages(member) for member in self.node.read.members()}
        names[self.node.config.me] = self.node.config.name
        return {short_id(peer): name for peer, name in names.items()}

    def own_name(self, member: MemberView) -> str:
        """Returns the name that a member gives itself, or gave before our restart, or else "".

        A member whose heartbeats have no valid name goes by its short id.
        """
        return member.name if member.heartbeat else self.storage.member_names.get(member.peer, "")

    def invite(self, peer: PeerId) -> str | None:
        """Returns the name of the invite that admitted a peer, or else the start of its id."""
        credential = self.node.read.credential_of(peer)
        invite_id = credential.invite[:INVITE_SHOWN] if credential else None
        return self.invite_name_of(peer) or invite_id

    def label(self, peer: PeerId) -> str:
        """Returns a member's id, name and invite.

        The id comes first, because a member can take another's name, but not its id.
        """
        member = self.node.read.member(peer)
        invite = self.invite(peer)
        name = self.own_name(member) if member else ""
        names = []
        if name and name != short_id(peer):
            names.append(repr(name))
        if invite:
            names.append(f"invite {invite!r}")
        return f"{short_id(peer)} ({', '.join(names)})" if names else short_id(peer)

    def _in_messages(self, member: MemberView) -> str:
        """Returns a member's own name, or else its invite's name, or else its id."""
        peer_id = short_id(member.peer)
        name = self.own_name(member)
        if name and name != peer_id:
            return name
        invite = self.invite_name_of(member.peer)
        return invite if invite and invite != DEFAULT_INVITE else peer_id


class MemberTable:
    def __init__(self, node: Node, names: MemberNames, now: float) -> None:
        self._node = node
        self._names = names
        self._now = now
        self._fragments = node.read.fragments()
        self._synchronizers = {peer for peer, _, _ in node.read.terms()}

    def own_row(self) -> view.Member:
        config = self._node.config
        own = self._node.read.training()
        is_ending = self._node.read.progress().is_ending
        trains = own.is_learner_alive and not (is_ending or own.is_uplink_too_slow)
        held = [each for each in self._fragments if each.chain]
        return view.Member(
            peer=config.me,
            name=config.name,
            is_self=True,
            ready=own.is_ready,
            is_loading=own.is_loading,
            versions_behind=sum(max(0, each.newest_seen - each.version) for each in held),
            step_s=own.step_s or None,
            tokens_per_s=(own.tokens_per_s or None) if trains else None,
            last_heard_s=0.0,
            is_synchronizer=config.me in self._synchronizers,
            invite_name=self._names.invite(config.me),
        )

    def other_rows(self) -> list[view.Member]:
        """Lists the other members that train."""
        members = sorted(self._node.read.members(), key=lambda each: each.peer)
        return [self._row(each) for each in members if each.has_learner]

    def _row(self, member: MemberView) -> view.Member:
        heartbeat = member.heartbeat
        heard = self._now - member.last_news_at
        behind = None
        step_s = None
        tokens_per_s = None
        if heartbeat:
            heads = zip(self._fragments, heartbeat.heads, strict=True)
            behind = sum(max(0, each.newest_seen - head.version) for each, head in heads)
            step_s = heartbeat.step_s or None
            if not heartbeat.is_ending:
                tokens_per_s = speed_in(heartbeat).tokens_per_s or None
        return view.Member(
            peer=member.peer,
            name=self._names.own_name(member),
            alive=member.is_alive,
            has_left=member.has_left,
            ready=bool(heartbeat and heartbeat.ready),
            is_loading=member.is_loading,
            versions_behind=behind,
            step_s=step_s,
            tokens_per_s=tokens_per_s,
            last_heard_s=heard if heard < float("inf") else None,
            is_synchronizer=member.peer in self._synchronizers,
            invite_name=self._names.invite(member.peer),
        )
