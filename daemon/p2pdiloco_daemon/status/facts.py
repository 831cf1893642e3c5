"""What a node has observed of itself and its run. `diagnosis.py` draws the conclusions."""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.planning.gain import GainEstimate
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.status.control import Pause
from p2pdiloco_daemon.status.findings import Cause, Remaining
from p2pdiloco_daemon.status.whole_run import LossJump
from p2pdiloco_daemon.status.workers import Learning
from p2pdiloco_daemon.system.processes.diagnostics import Death


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """A node's observations.

    A field that describes a problem is None or empty while there is none.
    """

    directory: str = "this node's directory"
    pause: Pause | None = None
    is_stopping: bool = False

    condition: Condition | None = None
    """What the core is doing, or None until the node has a core."""
    starting: str = "Starting."
    """What the node is doing before it has a core."""
    no_spec: str | None = None
    """Why no peer has given the run's spec."""
    stage: tuple[Cause, str] | None = None
    """The current stage of getting the files that the first step needs, and its sentence."""
    file_problem: str | None = None
    file_lacks_room: bool = False
    is_receiving: bool = False

    is_settled: bool = False
    awaited: str = ""
    """The core's sentence on the members for whom a ready node waits before the run starts."""
    why_waiting: str = ""
    """The core's sentence on the absent members for whom the learners have paused."""
    left_behind: str = ""
    """The names of the absent members that the run no longer waits for."""
    is_unconfirmed: bool = False
    """Whether the node has finished with a model that may not be the final one."""
    only_serves: bool = False
    """Whether the node has started without a learner, to serve its model to the owner."""
    ending: str = ""
    """The core's explanation of what the end of the run waits for, or of how it went."""
    remaining: Remaining | None = None
    num_fragments_held: int = 0
    num_fragments: int = 0
    activity: str = ""
    """The sentence on what the node does among others, from its strategy or the bootstrap peer."""
    activity_alone: str = ""
    """The strategy's phrase on how the node trains while it is alone."""
    is_faulty: bool = False
    why_work_is_refused: str = ""
    going_back_to: int | None = None
    """The version of the owner's rollback, until this node holds that version."""
    loss_jump: LossJump | None = None

    learner_death: Death | None = None
    """Why the learner died, until its successor works."""
    learner_still_s: float | None = None
    """Set if the learner has taken no step for longer than this many seconds."""
    is_learner_starting: bool = False
    """Whether the learner has yet to take its first step."""
    has_learner_loaded: bool = False
    """Whether a starting learner has loaded the model."""
    is_evaluating: bool = False
    is_script: bool = False
    why_detached: str | None = None
    """Why no script is attached, on a node that trains by a user's script."""
    rollouts_death: Death | None = None
    disk_error: str | None = None
    is_disk_full: bool = False
    is_model_unsaved: bool = False
    """Whether the run is finished, but a failing disk has not taken its model."""
    idle_gpus: Sequence[str] = ()
    """The reasons why the node trains on the CPU although the machine has a GPU."""

    network_problem: str | None = None
    has_twin: bool = False
    """Whether another machine has recently signed with this node's key."""
    is_bootstrap_peer: bool = False
    refusal: str | None = None
    """Which member has refused this node, and why."""
    isolation_reason: str | None = None
    """Why no bootstrap peer is connected."""
    has_network: bool = True
    num_dependents: int = 0
    """The number of members that reach the others only through this peer."""
    why_stays_relayed: str | None = None
    """Why all of this node's tunnels lead through a free relay."""
    uplink: float = 0.0
    """The uplink's rate in bytes per second."""
    needed_uplink: float = 0.0
    """The rate that the node would need. It is 0 unless a slow uplink keeps it out of the
    rounds."""
    stops_in_s: float | None = None
    """The seconds until a member that has lost all others stops training, and 0 once it has."""
    hears_anybody: bool = False
    hears_bootstrap_peer: bool = False
    """This and `hears_anybody` go by heartbeats, because a connection can outlast its peer."""
    has_bootstrap_peer_left: bool = False
    num_ready: int = 0
    """The other nodes that train now."""
    num_unready: int = 0
    """The other nodes that are here to train, but do not."""
    num_loading: int = 0
    """The unready nodes that fetch or load the model."""
    num_silent: int = 0
    """The other nodes that came to train, and are silent without having left."""
    silent_names: Sequence[str] = ()

    is_step_overdue: bool = False
    """Whether an RL step takes much longer than those before it."""
    reward_failure: str | None = None
    """Why an RL run's reward keeps failing: on this node or, at the bootstrap peer, on a member."""
    failing_names: Sequence[str] = ()
    """The names of those members, which only the bootstrap peer knows."""
    learning: Learning | None = None
    """The RL results of all members, which only the bootstrap peer has."""
    poor_gain: GainEstimate | None = None
    """The estimate of the swarm's gain, if it is poor enough for a warning."""
    could_use_adapter: bool = False
    has_own_data: bool = False
    """Whether each member trains on data that the others lack."""

    @property
    def should_train(self) -> bool:
        """Whether the node is in a condition in which it needs its learner."""
        return self.condition in (Condition.FETCHING, Condition.TRAINING, Condition.ISOLATED)
