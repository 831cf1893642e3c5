"""The states of a node and of its child processes. Use them through `view`."""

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
    """Asked to stop training; everything merged that can be, anchors at rest."""
    STOPPING = "stopping"
    ERROR = "error"
    """The learner is dead or stuck."""
    FOLLOWING = "following"
    """Applying and serving the merges without training, as the bootstrap peer does."""
    FINISHING = "finishing"
    FINISHED = "finished"


class LearnerState(StrEnum):
    """The state of the learner process."""

    STARTING = "starting"
    WAITING = "waiting"
    """Running, and not stepping until every fragment was installed once."""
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
    """Running, and without weights yet."""
    SERVING = "serving"
    RESTARTING = "restarting"
