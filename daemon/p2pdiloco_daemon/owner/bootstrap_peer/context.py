"""The options of a bootstrap peer, and the parts that all of its components share."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from p2pdiloco.protocol.signed.orders import OrderBody
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_ticket import RelayTicket
from p2pdiloco_daemon.limits.record import ControlState
from p2pdiloco_daemon.member.learning import Learning
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.parts import NodeParts
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import TimeLimit
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    DEFAULT_INVITE,
    OwnerFiles,
    UnsignedRun,
)
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_registry import MemberRegistry
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_reports import MemberStages
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.owner.bootstrap_peer.relay_choice import RelayChoice
from p2pdiloco_daemon.owner.install_line import OwnSource, find_own_source
from p2pdiloco_daemon.storage.exports import export_command
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.training.learner.supervision.preloader import Preloader


@dataclass(frozen=True, slots=True, kw_only=True)
class BootstrapPeerOptions:
    """The flags of a running bootstrap peer, its run, and what is derived from them."""

    flags: BootstrapOptions
    run: SignedSpec | UnsignedRun
    owner: Identity
    say: Callable[[str], None]
    """Shows lines to the owner."""
    limits: ControlState = field(default_factory=ControlState)
    """The directory's pause, limits and traffic count, with the limits that the command gives."""
    files: Mapping[str, Path] = field(default_factory=dict)
    """The run's files by SHA-256."""
    announced: tuple[str, ...] = ()
    """The multiaddrs of `--announce`."""
    relays: tuple[RelayTicket, ...] = ()
    meeting: RelayChoice = field(default_factory=RelayChoice)
    """The relays at which the run's tunnels meet."""
    status_ports: tuple[int, ...] = (0,)
    """The ports to try for the status page, which takes the first free one."""
    device: str = "auto"
    """The device for evaluations that the owner's learner does not carry out."""
    outlasts: bool = False
    """Whether the peer keeps running after its supervisor has ended, while the run has members."""
    exports: bool = False
    """Whether the command exports the final model and then exits, as `train` does."""
    only_shows_result: bool = False
    """Whether that command has found the run finished, and will not stay for late members."""
    learner: NodeOptions | None = None
    """How this node trains, or None if it leaves that to the other members."""
    must_train: bool = False
    """Whether the owner gave options for the learner, so that one that cannot start is an error."""
    serves_final_model: bool = False
    """Whether the learner outlasts the run, to answer requests with the final model."""
    forkserver: Forkserver | None = None
    invitees: tuple[str, ...] = (DEFAULT_INVITE,)
    """The names of the invites that the peer prints."""
    source: OwnSource = field(default_factory=find_own_source)
    """Where the people who get those invites can install p2pdiloco from."""
    time_limit: TimeLimit | None = None
    """The deadline of `train --until`, for which the peer moves the run's end."""

    @property
    def signed(self) -> SignedSpec:
        """The run, for the parts that start once it is signed."""
        assert isinstance(self.run, SignedSpec)
        return self.run

    @property
    def preloader(self) -> Preloader:
        """Holds the check's process until it becomes the learner. It is empty without a learner."""
        return self.learner.preloader if self.learner else Preloader()

    @property
    def directory(self) -> Path:
        """The peer's directory, which the caller has locked."""
        return self.flags.directory

    @property
    def owner_files(self) -> OwnerFiles:
        return OwnerFiles(self.directory, self.run)

    @property
    def export_command(self) -> str:
        return export_command(self.directory, self.run.run_id or "", is_owner=True)

    def issue(self, order: OrderBody) -> None:
        """Signs an order as the owner's commands do. This blocks, and raises StoreError."""
        files = self.owner_files
        with files.locked():
            files.issue(files.orders(), self.owner, order)


@dataclass(frozen=True, slots=True, kw_only=True)
class BootstrapPeer(NodeParts):
    """The parts that a bootstrap peer has whether or not it follows the merges."""

    options: BootstrapPeerOptions
    registry: MemberRegistry
    stages: MemberStages
    learning: Learning | None
    """None unless the run is signed, and the node trains."""
