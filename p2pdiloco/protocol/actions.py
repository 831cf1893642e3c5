"""The actions that the core asks its shell to carry out.

The shell is the daemon or the simulator, and does all I/O. If an action has a result, its docstring
names the events with which the shell answers.

A usual merge takes these actions: every member prepares a contribution, and the round's
synchronizer pulls them, merges them and commits the record. The other nodes then catch up with that
record, and every node installs the fragment in its learner. The actions from `OpenMix` on belong to
gossip, in which partners mix their parameters without a synchronizer.
"""

from dataclasses import dataclass

from p2pdiloco.protocol.blocks import Span
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.ids import MixId, PeerId, RoundId
from p2pdiloco.protocol.mixing_plan import Row
from p2pdiloco.protocol.signed.lineage import Contributor, GroupRecord, Record
from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco.protocol.wire import Message


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message without waiting for it. What matters is repeated with later heartbeats."""

    peer: PeerId
    message: Message


@dataclass(frozen=True, slots=True)
class Note:
    """Write a line to the log and the status page."""

    text: str


@dataclass(frozen=True, slots=True)
class PrepareContribution:
    """Take a snapshot of the learner's fragment, and encode it as our contribution to a round.

    The snapshot is taken at the learner's next step boundary on version `round.version - 1`. The
    new contribution replaces any earlier one of the fragment.

    With `hold`, the learner then blocks until it receives the fragment. With `at_once`, the
    learner's most recent snapshot is used instead, if there is one. Without a `density`, a sparse
    codec uses the density in the spec.

    Answer: ContributionPrepared or ContributionFailed.
    """

    round: RoundId
    hold: bool = False
    at_once: bool = False
    density: float | None = None


@dataclass(frozen=True, slots=True)
class DropContribution:
    """Free a contribution that no synchronizer will pull any more."""

    fragment: int


@dataclass(frozen=True, slots=True)
class PullContribution:
    """Download and check a peer's contribution, or take our own.

    Answer: ContributionPulled or PullFailed.
    """

    round: RoundId
    peer: PeerId


@dataclass(frozen=True, slots=True)
class MergeRound:
    """Merge the pulled contributions, encode the result once, and apply it to the replica.

    `parts` lists the contributors, each of which is weighted by its steps and tokens. A run with
    `security.robust` bounds the contributions against each other, and clips the result to
    `norm_limit` unless that is 0. Without an `outer_learning_rate`, the rate in the spec applies.
    In a two-stage round, `groups` has the members behind each of the `parts`.

    Answer: RoundMerged or MergeFailed.
    """

    round: RoundId
    parts: tuple[Contributor, ...]
    density: float | None = None
    norm_limit: float = 0.0
    outer_learning_rate: float | None = None
    groups: tuple[GroupRecord, ...] = ()


@dataclass(frozen=True, slots=True)
class ScreenContributions:
    """Look for signs of faults in the pulled contributions, including those left out of the merge.

    The round does not wait for the result.

    Answer: any number of ContributionsScreened.
    """

    round: RoundId
    parts: tuple[Contributor, ...]


@dataclass(frozen=True, slots=True)
class AuditMerge:
    """Recompute a merge from its contributions, and compare the result with its payload.

    The inputs are fetched from their authors or from `donors`. If the merge is false, they are kept
    and served as proof.

    Answer: MergeAudited or AuditFailed.
    """

    record: Record
    donors: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class DropProof:
    """Delete the proof that was kept against the false merge whose record has this digest."""

    digest: str


@dataclass(frozen=True, slots=True)
class KeepFallback:
    """Keep the current state of every fragment on disk as the fallback, until DropFallback.

    While the fallback exists, a restart begins from it. A fragment that is reloaded from our own
    disk also gets it, if `state_fetcher.returns_to_fallback` says so.

    Answer: FallbackKept.
    """


@dataclass(frozen=True, slots=True)
class DropFallback:
    """Delete the fallback, and keep the state that the replica holds."""


@dataclass(frozen=True, slots=True)
class EvaluateModel:
    """Evaluate the replica's held-out loss, always on the same batches. Answer: ModelEvaluated."""


@dataclass(frozen=True, slots=True)
class SaveOrders:
    """Write the log of the owner's signed orders to disk."""


@dataclass(frozen=True, slots=True)
class PauseLearner:
    """Stop or resume inner steps. A paused learner still takes snapshots and receives fragments."""

    is_paused: bool


@dataclass(frozen=True, slots=True)
class LimitLearner:
    """Pause the learner once it has trained this many tokens since it started. None is no limit."""

    tokens: int | None


@dataclass(frozen=True, slots=True)
class AmendLearner:
    """Use the amendment's inner learning rates from the next step on.

    An amendment is an order with which the owner changes settings of a running run.
    """

    amendment: Amendment


@dataclass(frozen=True, slots=True)
class SteerLearner:
    """Multiply the spec's learning rates and batch size by these factors, from the next step on.

    An update with `batch_factor` times the examples of one step counts as that many steps.
    """

    rate_factor: float = 1.0
    batch_factor: int = 1


@dataclass(frozen=True, slots=True)
class DealBlocks:
    """Read these blocks of the data next, in place of those assigned before. Answer: StepsDone."""

    spans: tuple[Span, ...]


@dataclass(frozen=True, slots=True)
class MergeGroup:
    """Merge and encode the contributions of our group, so that the synchronizer can pull them.

    This is the first stage of a two-stage merge, which each group's aggregator carries out.

    Answer: GroupMerged or MergeFailed.
    """

    round: RoundId
    parts: tuple[Contributor, ...]
    density: float | None = None


@dataclass(frozen=True, slots=True)
class DropRound:
    """Free the contributions that were pulled for this round, and undo an uncommitted merge."""

    round: RoundId


@dataclass(frozen=True, slots=True)
class CommitRecord:
    """Store the record of our own merge with its payload, and serve both from now on."""

    record: Record


@dataclass(frozen=True, slots=True)
class FetchRecords:
    """Ask a donor, or our own disk, for merge records. Answer: RecordsFetched or RecordsFailed."""

    peer: PeerId
    fragment: int
    after_version: int


@dataclass(frozen=True, slots=True)
class CatchUp:
    """Load `snapshot` if there is one, then apply the merges of `records` in order.

    The bytes come from our own disk or from `donors`. `vouching` holds the known records up to the
    snapshot's version.

    Answer: StateReached for the snapshot and for each record, or CatchUpFailed at the first
    failure.
    """

    fragment: int
    snapshot: SnapshotInfo | None
    vouching: tuple[Record, ...]
    records: tuple[Record, ...]
    donors: tuple[PeerId, ...]
    is_revert: bool = False
    """Whether this is a revert, so that the old lineage must not come back after a restart."""
    stream_s: float = 0.0
    """If not 0, the time allowed for streaming the single merge from the first donor.

    The bytes are served to other nodes while they arrive. The donor may not have checked them yet
    either, so it is not blamed if they are wrong.
    """


@dataclass(frozen=True, slots=True)
class SkipInstall:
    """Leave the learner on the version before the replica's, without giving it the new merge.

    Until the next InstallFragment, the learner's work is offered as if it had been done on the
    replica's version. There is no answer.
    """

    fragment: int


@dataclass(frozen=True, slots=True)
class InstallFragment:
    """Give the learner the replica's state of this version.

    The learner adds `keep` times what it has learnt since the last snapshot that was offered to a
    round. If none was offered, it counts from when it received the previous version. `progress` is
    the run's step count, if the learning rates follow one.

    Answer: FragmentInstalled, or LearnerStopped.
    """

    fragment: int
    version: int
    keep: float = 0.0
    progress: int | None = None


@dataclass(frozen=True, slots=True)
class OpenMix:
    """Serve our parameters from the start of this gossip round, to these partners only.

    The parameters of earlier rounds are dropped.
    """

    mix: MixId
    partners: tuple[PeerId, ...]
    density: float | None = None
    """The density of sparse differences, in an adaptive run."""


@dataclass(frozen=True, slots=True)
class FetchMix:
    """Fetch a partner's vector. Answer: MixFetched or MixFailed."""

    mix: MixId
    peer: PeerId
    idle_timeout_s: float | None = None
    """The vector is lost after this long without a byte, unless the transport gives up sooner."""


@dataclass(frozen=True, slots=True)
class CutRound:
    """Block the learner after its current step, and serve its outer gradient to these partners.

    Answer: RoundCut or RoundUnfinished.
    """

    fragment: int
    round: int
    partners: tuple[PeerId, ...]
    density: float | None = None
    """The planned density, if outer gradients (Mix2) go to the same partners as parameters."""
    outer_learning_rate: float | None = None
    """The amended rate; None is the spec's."""


@dataclass(frozen=True, slots=True)
class FinishRound:
    """Take the outer step of a gossip round, and let the learner continue from the result.

    Our parameters from the start of the round are mixed with the partners' by the weights in
    `starts`. If the run has a second mix (Mix2), our outer gradient is mixed with theirs by the
    weights in `outers`.

    Answer: FragmentInstalled and RoundFinished, both for `version`; or RoundUnfinished.
    """

    fragment: int
    round: int
    version: int
    starts: Row
    outers: Row | None
    outer_learning_rate: float | None = None
    """The rate from the owner's amendment, or None for the rate in the spec."""
    is_last: bool = False
    """Whether this is the run's last mix, which takes no outer step.

    It averages our state with those of the partners in `starts`, which were exchanged as the part
    "local". No FragmentInstalled follows.
    """


@dataclass(frozen=True, slots=True)
class TakeValues:
    """Copy the learner's values of the fragment, so that these partners can fetch them.

    The learner must have trained them from `version`. Only a quorum run uses this action and
    `BlendValues`, to gossip while it has too few members for a merge.

    Answer: ValuesTaken or ValuesLost.
    """

    fragment: int
    round: int
    version: int
    partners: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class BlendValues:
    """Have the learner add the weighted differences between the partners' values and its own.

    `row` has the partners' weights. The learner keeps its counts of steps and tokens.

    Answer: ValuesBlended or ValuesLost.
    """

    fragment: int
    round: int
    row: Row


ContributionAction = PrepareContribution | DropContribution | PullContribution | SkipInstall
AuditAction = ScreenContributions | AuditMerge | DropProof
CheckAction = KeepFallback | DropFallback | EvaluateModel
MergeAction = MergeRound | MergeGroup | DropRound | CommitRecord
QuorumAction = ContributionAction | AuditAction | CheckAction | MergeAction
MixAction = OpenMix | FetchMix | CutRound | FinishRound | TakeValues | BlendValues
LearnerSetting = DealBlocks | PauseLearner | LimitLearner | AmendLearner
LearnerAction = InstallFragment | SteerLearner | LearnerSetting
Action = (
    Send | Note | SaveOrders | FetchRecords | CatchUp | LearnerAction | QuorumAction | MixAction
)
