"""The parts of `CoreState` that each belong to one component of the core.

One component maintains each part, and its docstring names that component. The parts are in the
shared state because other components, the heartbeats and the status page read them.
"""

from dataclasses import dataclass, field

from p2pdiloco.pacing.schedule import Average
from p2pdiloco.protocol.actions import SteerLearner
from p2pdiloco.protocol.end_stages import EndStage
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco.protocol.unchecked_work import UncheckedWork
from p2pdiloco.protocol.wire import Head, Seal

NET_STEP_SMOOTHING = 1 / 16
"""The weight of a new step time in `net_step_s`, so that a few long examples change no batch."""


@dataclass
class Trial:
    """The trial of unwitnessed work that is under way. `ModelCheck` maintains it."""

    heads: dict[int, Head] = field(default_factory=dict)
    """For each fragment that is following unchecked work, its head before that work."""
    unchecked: dict[str, Record] = field(default_factory=dict)
    """The records of the unchecked work, by digest."""
    awaited: set[int] = field(default_factory=set)
    """The fragments whose unwitnessed work has yet to be fetched."""
    is_put_off: bool = False
    """Whether the node sits out a check, because its learner is paused, idle or starting."""
    refusal: str = ""
    """Why this node last refused unwitnessed work.

    A passed trial or a witnessed merge clears it.
    """
    refuses_until: float = float("-inf")
    """Until when heartbeats say that this node refuses some unwitnessed work."""
    kept_unchecked: dict[str, UncheckedWork] = field(default_factory=dict)
    """By invite, the earliest work that was kept without a check. It outlasts the trial."""

    @property
    def fragments(self) -> set[int]:
        """The fragments on trial, which take no part in rounds."""
        return self.heads.keys() | self.awaited


@dataclass(kw_only=True)
class LineageChange:
    """The replacement of this node's model by another lineage. `LineageChanges` maintains it."""

    tokens_before: int
    """The merged tokens of the old model."""
    epoch: int | None
    """The number of the rollback that the old model follows; None if a newer one rules it out."""
    active_at: float
    """When a missing fragment was last being fetched, or was last offered by a member."""
    donor: PeerId | None = None
    has_arrived: dict[int, bool] = field(default_factory=dict)
    """For each fragment that has begun to move, whether it has reached its donor's head."""
    judged: set[int] = field(default_factory=set)
    """The fragments for which the donor has sent its records."""
    is_given_up: bool = False
    """Whether the node is returning to the old model."""


@dataclass
class LearnerView:
    """What the core knows about its learner and has told it. `learning/learner.py` maintains most
    of it."""

    stepped_at: float = float("-inf")
    """When the learner last finished a step, or was last known to be waiting."""
    is_resting: bool = False
    """Whether the learner waits for a merge, having trained its share or ended its loop."""
    busy_until: float = float("-inf")
    """The expected end of the update that was under way when the learner was told to stop."""
    evaluating_since: float | None = None
    """When the learner's current evaluation began, or None if it is not evaluating."""
    excused_until: float = float("-inf")
    """Until when our heartbeats ask the others to wait, because the learner has to evaluate."""
    batches_tag: int = 0
    """A digest of the first batches of an attached script; 0 if there is none."""
    at_loop_end: Totals | None = None
    """The ledger after an attached script's last step, until that script has left."""
    amendment: Amendment = field(default_factory=Amendment)
    steering: SteerLearner = field(default_factory=SteerLearner)
    overhead_s: float = 0.0
    """The fixed cost of an update, which does not grow with its batch."""
    shares_cores: bool = False
    """Whether the learner computes on all cores, and so leaves none to the daemon."""
    net_step_s: Average = field(default_factory=lambda: Average(weight=NET_STEP_SMOOTHING))
    """The average time of a step without that fixed cost."""
    token_s: Average = field(default_factory=Average)
    """In an RL run, the average time for each token learnt from; see `learning/speed.py`."""
    token_s_version: int = 0
    """The version at which that was last measured."""
    run_tokens: float = 0.0
    """The progress that the learning rates follow: merged plus estimated unmerged tokens."""
    gradient_norm: float = 0.0
    """The average norm of the last gradients, or 0; see `learning/steering.py`."""
    num_norms: int = 0
    """The number of norms that have entered that average."""
    member_factor: float = 1.0
    """The factor on this member's learning rates that follows from the members' norms."""


@dataclass
class Stall:
    """Whether the learner is stalled, and its last sign of life. `learner.py` maintains it."""

    is_stalled: bool = False
    active_at: float = 0.0
    step_s_before: float = 0.0
    """The step time from before the stall, which is restored afterwards."""


@dataclass
class Wait:
    """The wait for absent members that have their own data. `Attendance` maintains it."""

    head_start: int | None = None
    """The merged tokens at which the learners begin to rest, or None if nobody is awaited."""
    reason: str = ""
    """Tells the user whom the learner rests for, and how long. It is empty if for nobody."""
    left_s: tuple[tuple[int, int], ...] = ()
    """For our heartbeats: a hash of each absent member's invite, and the seconds left to wait."""


@dataclass
class RunEnd:
    """How far this node has come in ending the run. `Ending` maintains it."""

    stage: EndStage = EndStage.TRAINING
    since: float | None = None
    """When the node left `EndStage.TRAINING`."""
    agreed: list[str] = field(default_factory=list)
    """The digests of the heads that were last confirmed, or that we ended with as the owner."""
    confirmed: list[str] = field(default_factory=list)
    """The digests of the heads that another node was last seen to end with."""
    at_owner: list[str] = field(default_factory=list)
    """The digests of the heads that the bootstrap peer ended with, when we last heard of it."""
    sealed_by: PeerId | None = None
    """The bootstrap peer, once it holds the final model. No other peer is followed then."""
    seal: Seal | None = None
    """The last seal that this node has accepted. It outlasts the bootstrap peer's presence."""
    was_here_before: bool = False
    """Whether this node has heard the bootstrap peer before the run's end."""

    @property
    def is_drained(self) -> bool:
        """Whether the last work is merged, and no better model than ours is known."""
        return self.stage in (EndStage.COMPARING, EndStage.FINISHED)

    def forget_agreement(self) -> None:
        """Forgets who has ended with which model, because the run has moved on from it."""
        self.agreed = []
        self.confirmed = []
        self.sealed_by = None
