"""What a node has observed of itself and its run. `diagnosis.py` draws the conclusions."""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.planning.gain import GainEstimate
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.status.control import Pause
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.whole_run import LossJump
from p2pdiloco_daemon.status.workers import Learning
from p2pdiloco_daemon.system.processes.death import Death


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """A node's observations. A text that is None means that all is well in that respect."""

    directory: str = "this node's directory"
    pause: Pause | None = None
    is_stopping: bool = False

    condition: Condition | None = None
    """None until the node's core exists."""
    starting: str = "Starting."
    no_spec: str | None = None
    """Why no peer has given the run's spec."""
    stage: tuple[Cause, str] | None = None
    """The current stage of getting the files of the first step."""
    file_problem: str | None = None
    file_lacks_room: bool = False
    is_receiving: bool = False

    is_settled: bool = False
    awaited: str = ""
    """The core's sentence, while the node is ready and waits for the common start."""
    is_unconfirmed: bool = False
    """Whether the node has finished with a model that may not be the final one."""
    only_serves: bool = False
    """Whether the node has started without a learner, to serve its model to the owner."""
    ending: str = ""
    num_fragments_held: int = 0
    num_fragments: int = 0
    activity: str = ""
    """The strategy's sentence for a node among others, or the bootstrap peer's."""
    activity_alone: str = ""
    trains_beside: bool = False
    """Whether this bootstrap peer's command has a node that is training."""
    is_faulty: bool = False
    why_work_is_refused: str = ""
    going_back_to: int | None = None
    """The version that the owner has ordered, until this node holds it."""
    jump: LossJump | None = None

    learner_death: Death | None = None
    """Why it died, until its successor works."""
    learner_still_s: float | None = None
    """It has taken no step for longer than this."""
    is_learner_starting: bool = False
    is_script: bool = False
    why_detached: str | None = None
    rollouts_death: Death | None = None
    disk_error: str | None = None
    is_disk_full: bool = False
    idle_gpus: Sequence[str] = ()
    """Why it trains on the CPU although a GPU is there."""

    network_problem: str | None = None
    has_twin: bool = False
    """Whether another machine has just signed with this node's key."""
    is_first_peer: bool = False
    refusal: str | None = None
    isolation_reason: str | None = None
    """Why no bootstrap peer is connected."""
    has_network: bool = True
    num_dependents: int = 0
    """The members that reach the others only through this peer."""
    why_stays_relayed: str | None = None
    """Why all of its tunnels lead through a free relay."""
    uplink: float = 0.0
    needed_uplink: float = 0.0
    """In bytes per second. The second is set while the first keeps this node out of the rounds."""
    stops_in_s: float | None = None
    """When a member that has lost all others stops training; 0 once it has."""
    hears_anybody: bool = False
    hears_first_peer: bool = False
    """These two go by heartbeats, because a connection outlasts the peer at its end."""
    has_first_peer_left: bool = False
    num_ready: int = 0
    num_unready: int = 0
    num_silent: int = 0
    """These three count the other nodes that train, and have not left."""
    silent_names: Sequence[str] = ()

    is_step_overdue: bool = False
    """Whether an RL step takes much longer than those before it."""
    learning: Learning | None = None
    """That of all members, which only the bootstrap peer has."""
    poor_gain: GainEstimate | None = None
    could_use_adapter: bool = False

    @property
    def should_train(self) -> bool:
        """Whether the node is in a condition in which it needs its learner."""
        return self.condition in (Condition.FETCHING, Condition.TRAINING, Condition.ISOLATED)
