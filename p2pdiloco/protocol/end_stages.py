"""The stages through which a node ends a run, and every transition between them.

`ending.py` detects the causes and makes the transitions. ARCHITECTURE.md shows the same table, and
a test compares the two.
"""

from collections.abc import Mapping
from enum import Enum, auto


class EndStage(Enum):
    """How far a node has come in ending the run."""

    TRAINING = auto()
    MERGING = auto()
    """The learner has stopped, and its last work is being merged."""
    FETCHING = auto()
    """The node's model is incomplete, or a member has a better one."""
    COMPARING = auto()
    """The node waits for the others to end with the same model."""
    FINISHED = auto()
    """The node waits no longer. `ending.is_final_model` decides whether its model is final."""


class EndCause(Enum):
    """The reason for a transition from one `EndStage` to another."""

    REACHED = auto()
    """The model has the run's tokens, the owner has ordered the end, or a model is sealed."""
    REOPENED = auto()
    """The run is no longer at its end, as after an amendment or a rollback."""
    WORK_LEFT = auto()
    """A round, an audit or a trial is still open, or a learner has unmerged steps."""
    BEHIND = auto()
    """There is something to fetch."""
    DRAINED = auto()
    """There is nothing to merge or to fetch."""
    SETTLED = auto()
    """The others agree, or the time to wait for them is over."""


_AT_THE_END = {
    EndCause.REOPENED: EndStage.TRAINING,
    EndCause.WORK_LEFT: EndStage.MERGING,
    EndCause.BEHIND: EndStage.FETCHING,
}

TRANSITIONS: Mapping[EndStage, Mapping[EndCause, EndStage]] = {
    EndStage.TRAINING: {EndCause.REACHED: EndStage.MERGING},
    EndStage.MERGING: {**_AT_THE_END, EndCause.DRAINED: EndStage.COMPARING},
    EndStage.FETCHING: {**_AT_THE_END, EndCause.DRAINED: EndStage.COMPARING},
    EndStage.COMPARING: {**_AT_THE_END, EndCause.SETTLED: EndStage.FINISHED},
    EndStage.FINISHED: _AT_THE_END,
}
