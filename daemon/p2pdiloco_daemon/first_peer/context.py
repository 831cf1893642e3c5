"""The options and the common parts of a bootstrap peer."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from p2pdiloco.protocol.orders import OrderBody
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_ticket import RelayTicket
from p2pdiloco_daemon.first_peer.member_registry import MemberRegistry
from p2pdiloco_daemon.first_peer.owner_files import DEFAULT_INVITE, OwnerFiles
from p2pdiloco_daemon.first_peer.relay_choice import RelayChoice
from p2pdiloco_daemon.node.assembly import PeerContext
from p2pdiloco_daemon.shell.finish import export_command


@dataclass(frozen=True, slots=True, kw_only=True)
class FirstPeerOptions:
    directory: Path
    """The caller has locked it."""
    signed: SignedSpec
    owner: Identity
    say: Callable[[str], None]
    """Shows lines to the owner."""
    listen: tuple[str, int]
    files: Mapping[str, Path] = field(default_factory=dict)
    """The run's files by SHA-256."""
    announced: tuple[str, ...] = ()
    """See `HostOptions.announced`."""
    upnp: bool = True
    relays: tuple[RelayTicket, ...] = ()
    meeting: RelayChoice = field(default_factory=RelayChoice)
    """The relays at which the run's tunnels meet."""
    status_ports: tuple[int, ...] = (0,)
    """The page takes the first one that is free."""
    follows: bool = True
    evaluates: bool = True
    device: str = "auto"
    """Where it evaluates while the owner's learner does not."""
    patience: int | None = None
    """The evaluations without a new best after which it ends the run."""
    supervisor_fd: int | None = None
    """See `stop_signals`."""
    outlasts: bool = False
    """Whether it stays after its supervisor for as long as the run has members."""
    exports: bool = False
    """Whether its command exports the final model and exits, as `train` does."""
    node_directory: Path | None = None
    """That of the owner's own node, whose learner evaluates while it runs."""
    invitees: tuple[str, ...] = (DEFAULT_INVITE,)
    """The names of the invites that it prints."""

    @property
    def owner_files(self) -> OwnerFiles:
        return OwnerFiles(self.directory, self.signed)

    @property
    def export_command(self) -> str:
        return export_command(self.directory)

    def issue(self, order: OrderBody) -> None:
        """Signs an order as the owner's commands do. This blocks, and raises StoreError."""
        with (files := self.owner_files).locked():
            files.issue(files.orders(), self.owner, order)


@dataclass(frozen=True, slots=True, kw_only=True)
class FirstPeer(PeerContext):
    """The parts that a bootstrap peer has whether or not it follows the merges."""

    options: FirstPeerOptions
    registry: MemberRegistry
