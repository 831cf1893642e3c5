"""The file through which the bootstrap peer tells the owner's commands about the members.

Times are in seconds since 1970. Token counts are averaged over the fragments, so that each token
counts once.
"""

from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.learn.member_result import MemberResult
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import MEMBERS_FILE
from p2pdiloco_daemon.storage.files import read_json, write_json

WRITE_PERIOD_S = 2.0
"""A running bootstrap peer rewrites the file this often."""


class MemberEntry(BaseModel, frozen=True):
    """A peer that was admitted, was heard from, has contributed to a merge, or was refused."""

    peer: str
    name: str = ""
    """The name that the node gives itself."""
    wants_credit: bool = False
    """Whether the member has agreed, in its last heartbeat, that a model card lists that name."""
    invite: str | None = None
    """The public key of its invite, if it has shown its certificate to the bootstrap peer."""
    invite_name: str = ""
    admitted_at: float | None = None
    last_seen: float | None = None
    is_alive: bool = False
    has_final_model: bool = False
    """Whether its last heartbeat said that it is ready to end with the bootstrap peer's model."""
    tokens_merged: int = 0
    contributions_refused: int = 0
    """The number of merge records that list it as refused."""
    requests_refused: int = 0
    """The number of its requests that the bootstrap peer has turned away."""
    accusation: str | None = None
    """Why the swarm has flagged it as faulty."""
    num_orders: int = 0
    """The number of orders that it held at its last heartbeat."""
    has_tunnel: bool = False
    """Whether a newcomer may find it by its tunnel, with no address."""
    has_relayed: bool = False
    """Whether it was ever connected as a dedicated relay."""
    is_joining: bool = False
    """Whether the member is connected, but sends no heartbeats yet."""
    stage: str | None = None
    """What the member is doing, by its own report."""
    download: str | None = None
    """The progress of its current download, in words."""
    work: str | None = None
    """The progress of its load of the model, or of its result, in words."""
    obstacle: str | None = None
    """What holds it up, by its last report."""
    advice: str | None = None
    """What the owner can do about the obstacle."""
    result: MemberResult | None = None
    """Its scores on its own data, by its last report that had any."""

    @property
    def is_member(self) -> bool:
        """Whether the peer was ever admitted, and not only refused."""
        return bool(self.invite or self.last_seen or self.tokens_merged)

    @property
    def has_taken_part(self) -> bool:
        """Whether the peer has ever held the model. Its name comes with its first heartbeat."""
        return bool(self.name or self.tokens_merged)

    @property
    def is_relay(self) -> bool:
        """Whether the peer only relays. A member that poses as a relay still has a name or work."""
        return self.has_relayed and not self.has_taken_part


class MembersFile(BaseModel, frozen=True):
    """The state of the run and its members, as the bootstrap peer last wrote it."""

    written_at: float = 0.0
    is_running: bool = False
    """False in the file that the bootstrap peer writes as it stops."""
    peer: str = ""
    """The bootstrap peer's id."""
    addresses: tuple[str, ...] = ()
    """The bootstrap peer's addresses, as an invite carries them."""
    member_addresses: tuple[str, ...] = ()
    """Addresses of members that were recently found, each with its peer id."""
    relays: tuple[str, ...] = ()
    """The dedicated relays that are connected."""
    narrow_audience: str | None = None
    """A description of who can reach `addresses`, or None if anybody can."""
    versions: tuple[int, ...] = ()
    """The newest version of each fragment; empty unless the bootstrap peer follows the merges."""
    tokens_merged: int = 0
    tokens_per_s: float = 0.0
    """The sum of the speeds that the live members report."""
    num_orders: int = 0
    is_ending: bool = False
    """Whether the training is over, although its evaluation may not be."""
    is_finished: bool = False
    is_confirmed: bool = False
    """Whether a member was seen to end with this model, and no missing one may hold another."""
    members: tuple[MemberEntry, ...] = ()
    refused_newcomers: tuple[str, ...] = ()
    """A sentence for each expired or revoked invite with which somebody has tried to join."""

    def direct_addresses_of(self, peer: str) -> tuple[str, ...]:
        """Returns the member's addresses that pass no relay, without `/p2p/PEER`."""
        suffix = f"/p2p/{peer}"
        own = (each.removesuffix(suffix) for each in self.member_addresses if each.endswith(suffix))
        return tuple(each for each in own if "/p2p-circuit" not in each)


def read_members(directory: Path) -> MembersFile | None:
    """Reads the members file. Returns None if it is missing or damaged."""
    return read_json(directory / MEMBERS_FILE, MembersFile)


def write_members(directory: Path, members: MembersFile) -> None:
    write_json(directory / MEMBERS_FILE, members)
