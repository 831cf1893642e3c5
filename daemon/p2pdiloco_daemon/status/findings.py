"""What a diagnosis can find: a node's states, their causes, and the texts that explain them."""

from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import Annotated, Literal, Self

from p2pdiloco_daemon.status.figures import Private

Tone = Literal["good", "busy", "idle", "warn", "bad"]


class NodeState(StrEnum):
    """The state of the node as a whole; `Cause` says why."""

    STARTING = "starting"
    FETCHING = "fetching"
    """Getting the run's files, its base model, or the state of the fragments."""
    TRAINING = "training"
    ISOLATED = "isolated"
    """Training locally, without another node to merge with."""
    PAUSED = "paused"
    SETTLED = "settled"
    """Training has stopped on request, and all merges have arrived."""
    STOPPING = "stopping"
    ERROR = "error"
    """The learner is dead or stuck."""
    FOLLOWING = "following"
    """Applying and serving the merges without training, as the bootstrap peer does."""
    FINISHING = "finishing"
    FINISHED = "finished"


class Remaining(StrEnum):
    """The work that is left on this machine after the last step of the run."""

    CHECK = "check"
    """The check of work that a member has done alone."""
    EVALUATION = "evaluation"
    RESUME = "resume"
    """The check or the evaluation, which waits while the owner's node is paused."""
    RESULTS = "results"
    """The wait for the members' results on their own data."""
    EXPORT = "export"
    OWNERS_RESULT = "owners_result"
    """A member's wait for the owner's evaluation, and for the weights that it chooses."""


class Cause(Enum):
    """A condition that a node can find itself in.

    Each cause has its name in JSON, a label, a tone, and the node state that it implies. The state
    is None for a problem that does not change the node's state.
    """

    label: str
    tone: Tone
    state: NodeState | None

    FINISHED = "finished", "Finished", "good", NodeState.FINISHED
    PAUSED = "paused", "Paused", "idle", NodeState.PAUSED
    LEAVING = "leaving", "Stopping", "idle", NodeState.STOPPING
    DISK_FULL = "disk_full", "Disk full", "bad", None
    DISK_ERROR = "disk_error", "Cannot save", "bad", None
    LEARNER_DEAD = "learner_dead", "Learner down", "bad", NodeState.ERROR
    LEARNER_STUCK = "learner_stuck", "Learner stuck", "bad", NodeState.ERROR
    ROLLOUTS_DEAD = "rollouts_dead", "Rollout worker down", "bad", None
    REWARD_FAILS = "reward_fails", "Reward fails", "bad", None
    KEY_IN_USE = "key_in_use", "Key used twice", "warn", None
    NETWORK_DOWN = "network_down", "Network process down", "warn", None
    REFUSED = "refused", "Refused", "bad", None
    RUN_NOT_FOUND = "run_not_found", "Looking for the run", "warn", NodeState.STARTING
    FILE_UNAVAILABLE = "file_unavailable", "Waiting for a file", "warn", None
    NO_DONOR = "no_donor", "Waiting for the model", "warn", NodeState.FETCHING
    FAULTY = "faulty", "Left out", "bad", None
    LOSS_JUMPED = "loss_jumped", "Loss has jumped", "bad", None
    WORK_REFUSED = "work_refused", "Unwitnessed work refused", "warn", None
    STARTING = "starting", "Starting", "busy", NodeState.STARTING
    AWAITING_RUN = "awaiting_run", "Waiting for the run", "busy", NodeState.STARTING
    OWNER_STOPPED = "owner_stopped", "Waiting for the owner", "warn", NodeState.STARTING
    NEEDS_CONSENT = "needs_consent", "Waiting for you", "warn", NodeState.STARTING
    FETCHING_FILES = "fetching_files", "Fetching", "busy", NodeState.FETCHING
    FETCHING_BASE = "fetching_base", "Fetching", "busy", NodeState.FETCHING
    PREPARING_DATA = "preparing_data", "Preparing data", "busy", NodeState.STARTING
    SETTLED = "settled", "Settled", "idle", NodeState.SETTLED
    GOING_BACK = "going_back", "Going back", "busy", NodeState.FETCHING
    FETCHING_MODEL = "fetching_model", "Fetching", "busy", NodeState.FETCHING
    FINISHING = "finishing", "Finishing", "busy", NodeState.FINISHING
    AWAITING_START = "awaiting_start", "Waiting to start", "busy", NodeState.STARTING
    AWAITING_MEMBER = "awaiting_member", "Waiting for a member", "busy", NodeState.FOLLOWING
    FOLLOWING = "following", "Hosting", "good", NodeState.FOLLOWING
    SETTLING = "settling", "Settling", "busy", NodeState.TRAINING
    CUT_OFF = "cut_off", "Waiting for the others", "warn", NodeState.ISOLATED
    SLOW_UPLINK = "slow_uplink", "Uplink too slow", "warn", NodeState.FOLLOWING
    NO_SCRIPT = "no_script", "Waiting for a script", "busy", NodeState.FOLLOWING
    LEARNER_STARTING = "learner_starting", "Starting", "busy", NodeState.STARTING
    SCRIPT_RESTS = "script_rests", "Waiting for the script", "busy", NodeState.TRAINING
    ISOLATED = "isolated", "Isolated", "warn", NodeState.ISOLATED
    ALONE = "alone", "Training alone", "busy", NodeState.ISOLATED
    TRAINING = "training", "Training", "good", NodeState.TRAINING
    MEMBER_ABSENT = "member_absent", "Member absent", "warn", None
    GPU_UNUSED = "gpu_unused", "GPU unused", "warn", None
    RELAYED = "relayed", "Relayed", "warn", None
    STEP_OVERDUE = "step_overdue", "Step overdue", "warn", None
    NOT_LEARNING = "not_learning", "Not learning", "warn", None
    LITTLE_GAIN = "little_gain", "Little gain", "warn", None

    def __new__(cls, value: str, label: str, tone: Tone, state: NodeState | None) -> Self:
        cause = object.__new__(cls)
        cause._value_ = value
        cause.label = label
        cause.tone = tone
        cause.state = state
        return cause

    @property
    def is_problem(self) -> bool:
        return self.tone in ("warn", "bad")


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A cause that applies now, with what has happened and what the user can do about it."""

    cause: Cause
    label: str
    tone: Tone
    headline: str
    detail: Annotated[str, Private()]
    """It may quote peers and child processes, and so is untrusted text."""
    advice: str

    @classmethod
    def of(cls, cause: Cause, headline: str, detail: str = "", advice: str = "") -> Self:
        label = cause.label
        tone = cause.tone
        return cls(
            cause=cause, label=label, tone=tone, headline=headline, detail=detail, advice=advice
        )
