"""The actions that a node asks its shell to carry out.

Each names the event that answers it; `Send` and `Note` have no answer.
"""

from dataclasses import dataclass

from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.ids import MixId, PeerId, RoundId
from p2pdiloco.protocol.lineage import Contributor, Record
from p2pdiloco.protocol.mixing_plan import Row
from p2pdiloco.protocol.orders import Amendment
from p2pdiloco.protocol.spans import Span
from p2pdiloco.protocol.wire import Message


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message, best effort: the protocol repeats what matters with the next heartbeat."""

    peer: PeerId
    message: Message


@dataclass(frozen=True, slots=True)
class Note:
    """Write a line to the log and the status page."""

    text: str


@dataclass(frozen=True, slots=True)
class PrepareContribution:
    """Snapshot the fragment at the learner's next step boundary on `round.version - 1`, and encode
    it in place of any earlier contribution. Answer: ContributionPrepared or ContributionFailed.

    With `hold`, the learner then blocks until it receives the fragment. With `at_once`, its last
    snapshot is taken, if it has one. Without a `density`, a sparse codec uses the spec's.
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
    """Fetch and check a contribution, or take our own. Answer: ContributionPulled or PullFailed."""

    round: RoundId
    peer: PeerId


@dataclass(frozen=True, slots=True)
class MergeRound:
    """Merge what was pulled, weighted by its counters, encode once, apply it. Answer: RoundMerged
    or MergeFailed.

    A robust run bounds the parts against each other, and clips the result to `norm_limit` unless
    that is 0. Without an `outer_learning_rate` the spec's applies.
    """

    round: RoundId
    parts: tuple[Contributor, ...]
    density: float | None = None
    norm_limit: float = 0.0
    outer_learning_rate: float | None = None


@dataclass(frozen=True, slots=True)
class ScreenContributions:
    """Examine what was pulled, including what the merge will leave out. The round does not wait.

    Answer: any number of ContributionsScreened.
    """

    round: RoundId
    parts: tuple[Contributor, ...]


@dataclass(frozen=True, slots=True)
class AuditMerge:
    """Fetch the record's payload and contributions, from their authors or from `donors`, and
    recompute the merge. If it is false, keep and serve them all as proof.

    Answer: MergeAudited or AuditFailed.
    """

    record: Record
    donors: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class DropProof:
    """Free what was kept of the false merge whose record has this digest."""

    digest: str


@dataclass(frozen=True, slots=True)
class KeepFallback:
    """Keep the present state of every fragment on disk until DropFallback. Meanwhile a restart
    begins from it, and our own disk offers it to a fragment that `returns_to_fallback`.
    Answer: FallbackKept."""


@dataclass(frozen=True, slots=True)
class DropFallback:
    """Delete the fallback, and keep the state that the replica holds."""


@dataclass(frozen=True, slots=True)
class ScoreModel:
    """Measure the replica's held-out loss, always on the same batches. Answer: ModelScored."""


@dataclass(frozen=True, slots=True)
class SaveOrders:
    """Write the log of orders to disk."""


@dataclass(frozen=True, slots=True)
class PauseLearner:
    """Stop or resume inner steps. A paused learner still takes snapshots and receives fragments."""

    is_paused: bool


@dataclass(frozen=True, slots=True)
class LimitLearner:
    """Pause the learner once it has trained this many tokens since its start; None lifts that."""

    tokens: int | None


@dataclass(frozen=True, slots=True)
class AmendLearner:
    """Use the amendment's inner learning rates from the next step on."""

    amendment: Amendment


@dataclass(frozen=True, slots=True)
class SteerLearner:
    """From the next step on, multiply the learning rates and the batch of the spec by these. A step
    of `batch_factor` times a step's examples counts as that many steps."""

    rate_factor: float = 1.0
    batch_factor: int = 1


@dataclass(frozen=True, slots=True)
class DealBlocks:
    """Read these blocks of the data next, in place of those assigned before. Answer: StepsDone."""

    spans: tuple[Span, ...]


@dataclass(frozen=True, slots=True)
class MergeGroup:
    """Merge what was pulled and encode it, for the synchronizer to pull. Answer: GroupMerged or
    MergeFailed."""

    round: RoundId
    parts: tuple[Contributor, ...]
    density: float | None = None


@dataclass(frozen=True, slots=True)
class DropRound:
    """Free what was pulled for this round; a merge that was not committed is undone."""

    round: RoundId


@dataclass(frozen=True, slots=True)
class CommitRecord:
    """Keep the record of our own merge with its payload; it is served from now on."""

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

    The bytes come from our own disk or from `donors`. `vouching` are the known records up to the
    snapshot's own. Answer: StateReached for the snapshot and each record, until any CatchUpFailed.
    """

    fragment: int
    snapshot: SnapshotInfo | None
    vouching: tuple[Record, ...]
    records: tuple[Record, ...]
    donors: tuple[PeerId, ...]
    rolls_back: bool = False
    """Whether our lineage is being reverted, so that it must not return after a restart."""
    stream_s: float = 0.0
    """If set, the one merge is first streamed from the first donor, for at most this long, and is
    served to others meanwhile. That donor may not have checked its bytes, so it gets no blame."""


@dataclass(frozen=True, slots=True)
class SkipInstall:
    """Leave the learner on the version before our state. Until the next InstallFragment, its work
    is offered as if it had been done on our state. No answer."""

    fragment: int


@dataclass(frozen=True, slots=True)
class InstallFragment:
    """Give the learner our state of this version. Answer: FragmentInstalled (or LearnerStopped).

    The learner adds `keep` times what it has learnt since the last snapshot that was offered; if
    none was, since it received the version before. `progress` is the run's step, if it has one.
    """

    fragment: int
    version: int
    keep: float = 0.0
    progress: int | None = None


@dataclass(frozen=True, slots=True)
class OpenMix:
    """Serve our parameters at the start of this round to these partners only, and drop those of
    earlier rounds."""

    mix: MixId
    partners: tuple[PeerId, ...]
    density: float | None = None
    """The density of sparse differences, in an adaptive run."""


@dataclass(frozen=True, slots=True)
class FetchMix:
    """Fetch a partner's vector. Answer: MixFetched or MixFailed."""

    mix: MixId
    peer: PeerId


@dataclass(frozen=True, slots=True)
class CutRound:
    """Block the learner after its current step, and serve its outer gradient of this round to these
    partners. Answer: RoundCut or RoundUnfinished."""

    fragment: int
    round: int
    partners: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class FinishRound:
    """Take the outer step. Our start is mixed with the partners' in `starts`, and our outer
    gradient with theirs in `outers`, if there is a Mix2. The learner continues from the result.

    Answer: FragmentInstalled and RoundFinished, both of `version`; or RoundUnfinished.
    """

    fragment: int
    round: int
    version: int
    starts: Row
    outers: Row | None
    outer_learning_rate: float | None = None
    """The amended rate; None is the spec's."""
    is_last: bool = False
    """Whether to take the mean of our state and those of `starts` instead, as they were swapped in
    the part `local`. No FragmentInstalled follows then."""


@dataclass(frozen=True, slots=True)
class TakeValues:
    """Copy the learner's values of the fragment, trained from `version`, for these partners to
    fetch. Answer: ValuesTaken or ValuesLost."""

    fragment: int
    round: int
    version: int
    partners: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class BlendValues:
    """Have the learner add the partners' weighted differences to its values, and keep its counters.
    Answer: ValuesBlended or ValuesLost."""

    fragment: int
    round: int
    row: Row


ContributionAction = PrepareContribution | DropContribution | PullContribution | SkipInstall
AuditAction = ScreenContributions | AuditMerge | DropProof
CheckAction = KeepFallback | DropFallback | ScoreModel
MergeAction = MergeRound | MergeGroup | DropRound | CommitRecord
QuorumAction = ContributionAction | AuditAction | CheckAction | MergeAction
MixAction = OpenMix | FetchMix | CutRound | FinishRound | TakeValues | BlendValues
LearnerSetting = DealBlocks | PauseLearner | LimitLearner | AmendLearner
LearnerAction = InstallFragment | SteerLearner | LearnerSetting
Action = (
    Send | Note | SaveOrders | FetchRecords | CatchUp | LearnerAction | QuorumAction | MixAction
)
