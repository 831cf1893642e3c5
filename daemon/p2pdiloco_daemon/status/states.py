"""The states of a node and of its child processes. Import them from `view`."""

from enum import StrEnum


class NodeState(StrEnum):
    """The state of the node as a whole; `findings.Cause` says why."""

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


class LearnerState(StrEnum):
    """The state of the learner process."""

    STARTING = "starting"
    WAITING = "waiting"
    """The learner runs, but takes no step until it has received every fragment."""
    TRAINING = "training"
    IDLE = "idle"
    """The learner has processed all its rollouts and waits for more."""
    PAUSED = "paused"
    RESTARTING = "restarting"
    STOPPED = "stopped"
    DETACHED = "detached"
    """The node has no learner of its own, and no script is attached to it."""


class RolloutState(StrEnum):
    """The state of the rollout worker."""

    STARTING = "starting"
    WAITING = "waiting"
    """The worker runs, but has no weights yet."""
    SERVING = "serving"
    RESTARTING = "restarting"
