"""The events that the core handles, named in the past tense.

The daemon's shell and the simulator create them. Many answer an action of `actions.py`.

The unions at the end group the events by subject.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from p2pdiloco.pacing.pacer import Served
from p2pdiloco.pacing.policies import Pressure
from p2pdiloco.protocol.blocks import Span
from p2pdiloco.protocol.ids import MixId, PeerId, RoundId
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.signed.orders import DataSize, Order
from p2pdiloco.protocol.suspicion import Finding
from p2pdiloco.protocol.wire import Message, Seal


@dataclass(frozen=True, slots=True)
class Woke:
    """The deadline that the node asked for has passed."""


@dataclass(frozen=True, slots=True)
class MessageArrived:
    """A peer's message has arrived. The transport has authenticated `sender`."""

    sender: PeerId
    message: Message
    credential: Credential | None = None
    """The sender's credential, from the certificate that the shell has checked."""


@dataclass(frozen=True, slots=True)
class PeersFound:
    """Discovery has found these peers. The list may be empty, or contain peers that we know."""

    peers: tuple[PeerId, ...]
    credentials: tuple[Credential, ...] = ()
    """The credentials in the peers' DHT records, which the shell has checked."""


@dataclass(frozen=True, slots=True)
class StepsDone:
    """The learner has taken inner steps of `step_s` seconds each, with `tokens` in total.

    `loss` is the last step's loss in nats per token. It is not finite if that step diverged.
    """

    steps: int
    tokens: int
    step_s: float
    loss: float | None = None
    tokens_per_s: float | None = None
    """The speed to announce, if it cannot be computed from the time of the steps."""
    blocks: tuple[Span, ...] = ()
    """The assigned blocks of the data that these steps have begun."""
    typical_tokens: float | None = None
    """What `tokens` would be if these rows had the data's mean share of answer tokens, if known."""
    gradient_norm: float = 0.0
    """The last gradient's norm before clipping, comparable between batch sizes; 0 if unknown."""
    processed_tokens: int = 0
    """All tokens that went through the model, prompts included, or 0 if they are not counted."""


@dataclass(frozen=True, slots=True)
class EvaluatingChanged:
    """The learner has stopped training to evaluate a model, or has finished the evaluation."""

    is_evaluating: bool


@dataclass(frozen=True, slots=True)
class BatchesSeen:
    """An attached script has drawn its first batches, and `tag` is their digest."""

    tag: int


@dataclass(frozen=True, slots=True)
class LoopEnded:
    """An attached script takes no more steps, and stays until its last ones are merged."""


@dataclass(frozen=True, slots=True)
class MachineMeasured:
    """The machine's load was measured. `served` is None unless a local server reports to us."""

    pressure: Pressure
    served: Served | None = None


@dataclass(frozen=True, slots=True)
class LearnerChanged:
    """The node has gained or lost its learner. Without one, it only follows and serves the merges.

    A node has a learner from when it begins to load one, and also while that is being restarted.
    """

    has_learner: bool


@dataclass(frozen=True, slots=True)
class LearnerStarted:
    """A learner process is ready to receive fragments; it holds none yet."""

    overhead_s: float = 0.0
    """The part of an update's time that does not grow with its batch."""
    shares_cores: bool = False
    """Whether it computes on all cores, and so leaves none to the daemon."""


@dataclass(frozen=True, slots=True)
class LearnerStopped:
    """The learner process died; what it had learnt since the last snapshots is gone."""

    reason: str


@dataclass(frozen=True, slots=True)
class FragmentInstalled:
    """The learner has received a fragment, after training `tokens` on the previous version.

    `kept_steps` and `kept_tokens` are the part of that work which it has kept. They count towards
    its next contribution.
    """

    fragment: int
    version: int
    tokens: int
    kept_steps: int = 0
    kept_tokens: int = 0


@dataclass(frozen=True, slots=True)
class ContributionPrepared:
    """Answers PrepareContribution: the outer gradient of `steps` inner steps is encoded."""

    round: RoundId
    steps: int
    tokens: int
    num_bytes: int
    payload_digest: str = ""
    """The payload's digest. Only `security.robust` needs it, here and in the events below."""


class DeclineReason(StrEnum):
    """Why a learner has no contribution. The text is sent to peers, which only display it."""

    NO_NEW_STEP = "the learner has not finished a step since the last merge"
    NOT_RUNNING = "the learner is not running"
    DIED = "the learner died"
    SLOW_UPLINK = "its uplink is too slow for this round"


@dataclass(frozen=True, slots=True)
class ContributionFailed:
    """Answers PrepareContribution: the learner has nothing to contribute."""

    round: RoundId
    reason: str


@dataclass(frozen=True, slots=True)
class ContributionPulled:
    """Answers PullContribution: the contribution is decoded and checked, and has these counts."""

    round: RoundId
    peer: PeerId
    steps: int
    tokens: int
    payload_digest: str = ""
    num_bytes: int = 0


@dataclass(frozen=True, slots=True)
class PullFailed:
    """Answers PullContribution. `hostile` means that the bytes were invalid, not merely missing."""

    round: RoundId
    peer: PeerId
    reason: str
    hostile: bool = False


@dataclass(frozen=True, slots=True)
class RoundMerged:
    """Answers MergeRound: the payload can be served, and applying it gave `state_digest`."""

    round: RoundId
    payload_digest: str
    payload_bytes: int
    state_digest: str
    norm: float = 0.0
    """In a robust run, the norm of the decoded payload."""
    discounted: int = 0
    """The claimed tokens that a robust merge does not count."""


@dataclass(frozen=True, slots=True)
class GroupMerged:
    """Answers MergeGroup: the payload can be pulled."""

    round: RoundId
    num_bytes: int
    payload_digest: str = ""


@dataclass(frozen=True, slots=True)
class ContributionsScreened:
    """Answers ScreenContributions with what this node has found in others' contributions."""

    findings: tuple[Finding, ...]


@dataclass(frozen=True, slots=True)
class MergeAudited:
    """Answers AuditMerge. `flaw` says how the merge is false, and is None if it is right."""

    record: Record
    flaw: str | None = None


@dataclass(frozen=True, slots=True)
class AuditFailed:
    """Answers AuditMerge: the merge could not be recomputed.

    `withheld` means that the synchronizer was asked for an input, and did not serve it.
    """

    record: Record
    reason: str
    withheld: bool = False


@dataclass(frozen=True, slots=True)
class FallbackKept:
    """Answers KeepFallback. With a `failure`, nothing is kept."""

    failure: str = ""


@dataclass(frozen=True, slots=True)
class ModelEvaluated:
    """Answers EvaluateModel with the held-out loss of the model whose heads have these `digests`.

    `loss` is infinite if the model has diverged. It is None if the run has no held-out loss, or if
    there is a `failure`.
    """

    loss: float | None
    digests: tuple[str, ...] = ()
    failure: str = ""
    precision: str = "float32"
    """Losses of different precisions cannot be compared."""


@dataclass(frozen=True, slots=True)
class UplinkMeasured:
    """The rate in MB/s for which this node plans its uploads has changed. It is 0 if unknown."""

    mb_s: float


@dataclass(frozen=True, slots=True)
class RoundTripsMeasured:
    """The shortest recent round trip to each of the recently heard members was measured."""

    seconds: Mapping[PeerId, float]


@dataclass(frozen=True, slots=True)
class TwinSeen:
    """A copy of this node, with the same key, has started or ended.

    `unix_s` is the newest time that is known of its clock. The node takes a higher incarnation,
    which the shell must save.
    """

    unix_s: float


@dataclass(frozen=True, slots=True)
class ClockRead:
    """The wall clock was read, in seconds since 1970.

    The shell reports it at the start, and whenever the clock has jumped or the machine has slept.
    """

    unix_s: float


@dataclass(frozen=True, slots=True)
class OrdersFound:
    """Signed orders of the owner have reached this node other than in a peer's message.

    They need not be new or valid.
    """

    orders: tuple[Order, ...]


@dataclass(frozen=True, slots=True)
class InvitesListed:
    """Tells the bootstrap peer the name of each member's invite, and of the unused invites."""

    names: Mapping[PeerId, str] = field(default_factory=dict)
    unused: tuple[str, ...] = ()
    stages: Mapping[PeerId, str] = field(default_factory=dict)
    """What each member is doing, such as "preparing data", even before its first heartbeat."""
    invite_names: Mapping[str, str] = field(default_factory=dict)
    """The name of each personal invite, by its key."""


@dataclass(frozen=True, slots=True)
class DataCounted:
    """Tells a member the size of its own data, which its heartbeats then announce."""

    size: DataSize


@dataclass(frozen=True, slots=True)
class SealFound:
    """Tells a member the seal of which it has heard before its core started."""

    seal: Seal


@dataclass(frozen=True, slots=True)
class MergeFailed:
    """Answers MergeRound or MergeGroup: the merge could not be made."""

    round: RoundId
    reason: str


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A fragment's full state that a donor can serve.

    Version 0 holds the initial weights, and has no record.
    """

    version: int
    state_digest: str


@dataclass(frozen=True, slots=True)
class RecordsFetched:
    """Answers FetchRecords with the donor's newest records and the snapshots that it serves.

    The records are consecutive, oldest first. `begun` is a snapshot that we have partly downloaded,
    and `held` lists the snapshots on our own disk.
    """

    peer: PeerId
    fragment: int
    records: tuple[Record, ...]
    snapshots: tuple[SnapshotInfo, ...]
    begun: SnapshotInfo | None = None
    held: tuple[SnapshotInfo, ...] = ()


@dataclass(frozen=True, slots=True)
class RecordsFailed:
    """Answers FetchRecords: the donor did not deliver its records."""

    peer: PeerId
    fragment: int
    reason: str


@dataclass(frozen=True, slots=True)
class StateReached:
    """A CatchUp has reached `version`, by loading a snapshot or by applying `record`."""

    fragment: int
    version: int
    state_digest: str
    record: Record | None
    cosine: float | None = None
    """The cosine similarity of the merge and our contribution, in a robust run."""


@dataclass(frozen=True, slots=True)
class CatchUpFailed:
    """A CatchUp has ended without reaching its target.

    `diverged` means that applying a merge to our state gave a different digest than its record has.
    """

    fragment: int
    reason: str
    diverged: bool = False


@dataclass(frozen=True, slots=True)
class StateDamaged:
    """Our state of this version is corrupt in memory. The action that found it fails as well."""

    fragment: int
    version: int


@dataclass(frozen=True, slots=True)
class MixFetched:
    """Answers FetchMix: the partner's vector is here, decoded and checked."""

    mix: MixId
    peer: PeerId


@dataclass(frozen=True, slots=True)
class MixFailed:
    """Answers FetchMix. `hostile` means that the bytes were invalid, not merely missing."""

    mix: MixId
    peer: PeerId
    reason: str
    hostile: bool = False
    is_lost: bool = False
    """Whether the transfer broke off or fell silent. A partner's refusal is not a loss."""


@dataclass(frozen=True, slots=True)
class RoundCut:
    """Answers CutRound: the learner is blocked, and its outer gradient is ready."""

    fragment: int
    round: int


@dataclass(frozen=True, slots=True)
class RoundFinished:
    """Answers FinishRound, after FragmentInstalled: round `version` starts from this state."""

    fragment: int
    version: int
    state_digest: str


@dataclass(frozen=True, slots=True)
class RoundUnfinished:
    """Answers CutRound or FinishRound: our state is unchanged, and the learner's is unknown."""

    fragment: int
    round: int
    reason: str


@dataclass(frozen=True, slots=True)
class ValuesTaken:
    """Answers TakeValues: partners may fetch the copy."""

    fragment: int
    round: int


@dataclass(frozen=True, slots=True)
class ValuesBlended:
    """Answers BlendValues: the learner has added its partners' differences to its values."""

    fragment: int
    round: int


@dataclass(frozen=True, slots=True)
class ValuesLost:
    """Answers TakeValues or BlendValues: the learner has died, or holds another version."""

    fragment: int
    round: int
    reason: str


@dataclass(frozen=True, slots=True)
class StreamFailed:
    """A streamed merge broke off or had wrong bytes. The CatchUp goes on with a normal download.

    `peer` was passing the merge on while still receiving it.
    """

    peer: PeerId


@dataclass(frozen=True, slots=True)
class WrongBytes:
    """A donor sent bytes that do not match the digest that it was asked for."""

    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class DispatcherIdle:
    """In an RL run: the synchronizer dispatches no rollouts, so no round will be due."""

    reason: str


@dataclass(frozen=True, slots=True)
class SharesDealt:
    """In an RL run: this version's rollouts are divided among the learners, and due in `due_s`."""

    version: int
    due_s: float


@dataclass(frozen=True, slots=True)
class CodeFailed:
    """In an RL run: the owner's code fails on this machine, which stays out for `pause_s`."""

    reason: str
    pause_s: float


@dataclass(frozen=True, slots=True)
class SettleAsked:
    """The node is asked to join no more rounds, and to reach the newest heads.

    Once it has done so, its count of merged and lost tokens is final; see `Node.is_settled`.
    """


@dataclass(frozen=True, slots=True)
class PartnersGivenUp:
    """The bootstrap peer is to finish without its missing partners, until the run is extended.

    Those are silent members that may hold a newer model; see `ending.Partners`.
    """


@dataclass(frozen=True, slots=True)
class LeaveAsked:
    """The node is asked to leave the run."""


ActivityEvent = StepsDone | EvaluatingChanged | BatchesSeen | LoopEnded
LearnerEvent = ActivityEvent | LearnerChanged | LearnerStarted | LearnerStopped | FragmentInstalled
CatchUpEvent = RecordsFetched | RecordsFailed | StateReached | CatchUpFailed | StateDamaged
ContributionEvent = ContributionPrepared | ContributionFailed | ContributionPulled | PullFailed
AuditEvent = MergeAudited | AuditFailed
CheckEvent = FallbackKept | ModelEvaluated
MergeEvent = RoundMerged | GroupMerged | MergeFailed
RolloutEvent = DispatcherIdle | SharesDealt | CodeFailed
QuorumEvent = ContributionEvent | AuditEvent | CheckEvent | MergeEvent | RolloutEvent | StreamFailed
BlendEvent = ValuesTaken | ValuesBlended | ValuesLost
MixEvent = MixFetched | MixFailed | RoundCut | RoundFinished | RoundUnfinished | BlendEvent
PeerEvent = MessageArrived | PeersFound | WrongBytes | ContributionsScreened | InvitesListed
SensorEvent = (
    ClockRead | MachineMeasured | UplinkMeasured | RoundTripsMeasured | DataCounted | SealFound
)
LocalEvent = (
    Woke | SensorEvent | OrdersFound | TwinSeen | SettleAsked | PartnersGivenUp | LeaveAsked
)
Event = LocalEvent | PeerEvent | LearnerEvent | CatchUpEvent | QuorumEvent | MixEvent
