"""Messages between the daemon and its learner process.

`learner.learner` is one end, and `learner.process` the other. Fragments travel in shared memory.
One message says when a vector may be read, another when it may be written again; nothing else
guards the memory.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, starmap
from typing import NamedTuple

import msgpack

from p2pdiloco.protocol.ledger import kept_counters
from p2pdiloco_daemon.system.processes.channel import ChannelError

PIECE_BYTES_MAX = 1 << 18
"""The largest piece of a share; the learner reads one between two steps."""

EXPERTS_MAX = 1 << 15
"""Experts in one `Routed`: 64 layers of 512, and 250 KB of the status."""

UNREQUESTED = 0
"""The request id of an eager learner's own snapshots."""

UNLIMITED = (1 << 63) - 1

Answers = list[tuple[str, str, bool]]
"""Prompts, each with a model's answer and whether a limit has cut that short."""


class Measured(NamedTuple):
    """A held-out score. Only those of one `precision` may be compared."""

    loss: float
    """In nats per token."""
    accuracy: float | None = None
    precision: str = "float32"
    num_examples: int = 0


# Commands, from the daemon to the learner.


@dataclass(frozen=True, slots=True)
class Start:
    """The first message, and the only one before `Ready`: a learner's settings, without weights."""

    spec: str
    """The run spec as JSON."""
    directory: str
    """The directory of the inner checkpoint."""
    node_key: str
    device: str
    threads: int
    preferences: str = "{}"
    """A `p2pdiloco.models.fit.Preferences` as JSON."""
    num_oom_kills: int = 0
    """The number of earlier learners that the system has killed for lack of memory."""
    more_devices: str = ""
    """The devices of further ranks, separated by commas."""
    is_sharded: bool = False
    """Whether those ranks each hold a part of the model (FSDP2) and not all of it (DDP)."""
    budget_bytes: int = UNLIMITED
    """The host memory that the node's limit leaves for all ranks and a rollout worker."""
    worker: str = ""
    """The backend of a rollout worker, for which the fit leaves room."""
    write_limit: int = 0
    """The node's write budget in bytes a day; 0 for the default."""
    avoids_fp16: bool = False
    """Whether the model has overflowed fp16 in an earlier learner."""


@dataclass(frozen=True, slots=True)
class Install:
    """Overwrites a fragment with `incoming[fragment]`, which must stay until `Installed`."""

    fragment: int
    version: int
    serial: int
    """The number of installs requested for this fragment, including replaced ones."""
    keep: float = 0.0
    """The local values become `incoming` + keep * local, and this share of the counters beyond the
    offered ones is carried over."""
    offered_steps: int = 0
    offered_tokens: int = 0
    counts_all: bool = False
    """Whether they carry over whole, since the outer step makes up for the smaller share."""

    def kept(self, steps: int, tokens: int) -> tuple[int, int]:
        """Returns the part of the learner's counters that carries over."""
        share = 1.0 if self.keep and self.counts_all else self.keep
        return kept_counters(share, steps - self.offered_steps, tokens - self.offered_tokens)


@dataclass(frozen=True, slots=True)
class ExpectInstall:
    """Announces an `Install` that follows the answer to the last one. A learner whose step is
    longer than a period would otherwise always be one version behind."""

    fragment: int


@dataclass(frozen=True, slots=True)
class SetEager:
    """Turns on or off a snapshot of every fragment after every step, sent as `UNREQUESTED`."""

    eager: bool


@dataclass(frozen=True, slots=True)
class LearnerSettings:
    """Changes the trainer's settings from the next step on. None leaves one as it is."""

    progress: int | None = None
    """The step of the run that the learning-rate schedule is at."""
    peaks: tuple[float, float] | None = None
    """The peak learning rates of AdamW and Muon."""
    factors: tuple[float, int] | None = None
    """The factors on the scheduled rates and on the spec's batch."""
    blocks: bytes | None = None
    """The blocks of the data to read next; see `p2pdiloco.protocol.spans.packed`."""


@dataclass(frozen=True, slots=True)
class Limit:
    """Makes the learner act as if paused once this process has trained so many tokens."""

    tokens: int


@dataclass(frozen=True, slots=True)
class EndRound:
    """Ends a gossip round after the next step: the local values go to `outgoing`, and become
    `incoming` + share * local. Neither vector may be written until `RoundEnded`."""

    fragment: int
    version: int
    serial: int
    share: float


@dataclass(frozen=True, slots=True)
class Blend:
    """Adds `incoming[fragment]` to local values that grew from `version`. Answered by `Blended`."""

    fragment: int
    version: int


@dataclass(frozen=True, slots=True)
class TakeSnapshot:
    """Requests the local values trained from `base_version`, after the install `serial`."""

    request_id: int
    fragment: int
    base_version: int
    serial: int
    hold: bool = False
    """Whether to stand still afterwards, until the fragment is installed."""


@dataclass(frozen=True, slots=True)
class ReleaseSnapshot:
    """Allows the learner to write `outgoing[fragment]` again."""

    fragment: int


@dataclass(frozen=True, slots=True)
class SetPaused:
    """Pauses or resumes. A paused learner refuses a snapshot that would have to wait for a step."""

    paused: bool


@dataclass(frozen=True, slots=True)
class Evaluate:
    """Requests an evaluation; answered by `Evaluated` once the model is complete."""


@dataclass(frozen=True, slots=True)
class ScoreIncoming:
    """Evaluates the model in `incoming`, which the learner owns until `IncomingScored`."""

    wants_answers: bool = False
    """In place of the score."""
    sample_share: float = 1.0
    """The part of the held-out sample to evaluate."""


@dataclass(frozen=True, slots=True)
class Learn:
    """Carries a piece of a share (see `pieces_of_share`). `ShareProcessed` answers once the whole
    share has been trained on or dropped."""

    step: int
    piece: bytes
    is_last: bool


@dataclass(frozen=True, slots=True)
class Stop:
    """Makes the learner save the inner checkpoint and exit."""


@dataclass(frozen=True, slots=True)
class Advise:
    """A line for the user of an attached script."""

    text: str


@dataclass(frozen=True, slots=True)
class Linger:
    """Tells a script how long to stay after `LoopEnded`; 0 once there is nothing to wait for."""

    timeout_s: float
    is_merged: bool = False


TrainingCommand = LearnerSettings | Evaluate | ScoreIncoming | Learn | Advise | Linger
"""The commands that concern the trainer and not the exchange of fragments."""

Command = (
    Start
    | Install
    | ExpectInstall
    | SetEager
    | EndRound
    | Blend
    | TakeSnapshot
    | ReleaseSnapshot
    | Limit
    | SetPaused
    | Stop
    | TrainingCommand
)


# Events, from the learner to the daemon.


@dataclass(frozen=True, slots=True)
class Ready:
    """A learner process is up, with no weights yet: install every fragment."""

    num_parameters: int
    device: str
    step: int
    """Inner steps that its checkpoint remembers."""
    overhead_s: float = 0.0
    """The fixed cost of an update, in a run that divides its batch."""


@dataclass(frozen=True, slots=True)
class StepsDone:
    """One or more inner steps. One whose gradient was not finite is skipped: it has no tokens."""

    step: int
    """Cumulative inner steps of this node."""
    steps: int
    tokens: int
    step_s: float
    """The time for computation and data, summed over all `steps`."""
    stall_s: float
    """The time between the steps: messages, installs, snapshots, checkpoints."""
    loss: float
    """The loss of the last step, in nats per token."""
    step_queued_s: float = 0.0
    """The part of `step_s` in which the learner could have run and other programs had the cores."""
    stall_queued_s: float = 0.0
    """The corresponding part of `stall_s`, which a busy machine causes and the swarm does not."""
    learning_rate: float = 0.0
    """AdamW's rate in the last step."""
    blocks: bytes = b""
    """The assigned data blocks that were begun, packed as in `LearnerSettings`."""


@dataclass(frozen=True, slots=True)
class Installed:
    """A fragment was overwritten at a step boundary. The counters are those before their reset.

    `tokens` is the sum of the `StepsDone` since the previous install; `steps` omits skipped steps.
    Both include what that install had kept.
    """

    fragment: int
    version: int
    steps: int
    tokens: int
    kept_steps: int = 0
    kept_tokens: int = 0


@dataclass(frozen=True, slots=True)
class RoundEnded:
    """Answers `EndRound`. Read the old values from `outgoing`, then send `ReleaseSnapshot`."""

    fragment: int
    version: int
    steps: int
    tokens: int


@dataclass(frozen=True, slots=True)
class Blended:
    """Answers `Blend`; `done` if the local values were trained from the named version."""

    fragment: int
    done: bool


@dataclass(frozen=True, slots=True)
class SnapshotTaken:
    """Answers `TakeSnapshot`. Read the values from `outgoing`, then send `ReleaseSnapshot`."""

    request_id: int
    fragment: int
    base_version: int
    serial: int
    steps: int
    tokens: int


@dataclass(frozen=True, slots=True)
class SnapshotRefused:
    request_id: int
    fragment: int
    reason: str


@dataclass(frozen=True, slots=True)
class SampleCounted:
    """The size of the full held-out sample, counted as a step's tokens are; sent after `Ready`."""

    num_tokens: int


@dataclass(frozen=True, slots=True)
class Evaluated:
    """The held-out loss of the local model."""

    loss: float
    """Nats per byte."""
    step: int
    seconds: float
    predictions: bytes = b""
    """Gossip runs send these, packed by `p2pdiloco.learn.predictions`."""
    loss_per_token: float = math.nan
    """Nats per predicted token, the unit of the training loss."""
    accuracy: float = math.nan
    """The share of held-out examples that a classifier gets right."""


@dataclass(frozen=True, slots=True)
class IncomingScored:
    """Answers `ScoreIncoming`. The learner has its own values and counters again."""

    loss: float
    """Nats per token."""
    was_scored: bool
    accuracy: float = math.nan
    answers: str = ""
    """`Answers` as JSON."""
    precision: str = "float32"
    """The daemon fills this in."""
    num_examples: int = 0
    seconds: float = 0.0

    @property
    def measured(self) -> Measured:
        accuracy = None if math.isnan(self.accuracy) else self.accuracy
        return Measured(self.loss, accuracy, self.precision, self.num_examples)


@dataclass(frozen=True, slots=True)
class ShardOpened:
    """The learner has begun to read this training shard; it will want the ones after it."""

    index: int


@dataclass(frozen=True, slots=True)
class Fitted:
    """The learner's precision and batching on this machine; sent after `Ready` and on a change."""

    precision: str
    micro_batch_size: int
    gradient_checkpointing: bool
    reason: str
    compilation: str = ""
    """What became of `--compile`, in words."""
    budget_tokens: int = 0
    """The tokens by which micro-batches are cut; 0 if they are cut by rows."""


@dataclass(frozen=True, slots=True)
class Remarked:
    """A warning for the log. Training continues."""

    text: str


@dataclass(frozen=True, slots=True)
class Routed:
    """The tokens routed to each expert of a mixture of experts in the `steps` up to `step`."""

    step: int
    steps: int
    num_layers: int
    packed_counts: bytes

    @classmethod
    def of(cls, step: int, steps: int, counts: Mapping[str, Sequence[int]]) -> "Routed":
        """Packs the tokens by layer and expert, of as many layers as `EXPERTS_MAX` allows."""
        totals = accumulate(map(len, counts.values()))
        kept = {
            n: counts[n] for n, total in zip(counts, totals, strict=True) if total <= EXPERTS_MAX
        }
        return cls(step, steps, len(counts), bytes(msgpack.packb(kept)))

    def counts(self) -> dict[str, list[int]]:
        """Returns the counts of the layers that had a token. Raises ChannelError if malformed."""
        try:
            counts = msgpack.unpackb(self.packed_counts)
        except (ValueError, msgpack.UnpackException) as error:
            raise ChannelError("the counts of the experts are not msgpack") from error
        is_table = isinstance(counts, dict) and all(starmap(_is_layer, counts.items()))
        if not is_table or sum(map(len, counts.values())) > EXPERTS_MAX:
            raise ChannelError(f"expected counts of at most {EXPERTS_MAX} experts, by layer")
        return {name: row for name, row in counts.items() if any(row)}


@dataclass(frozen=True, slots=True)
class Alive:
    """Tells the watchdog of a new activity, or that a wait or an evaluation continues."""

    activity: str
    """The name of a `watchdog.Activity`."""


@dataclass(frozen=True, slots=True)
class Idle:
    """The learner of an RL run is out of episodes. It is not sent again before the next step."""


@dataclass(frozen=True, slots=True)
class ShareProcessed:
    """The result of a share; see `p2pdiloco.tasks.rl.shares.ShareResult`."""

    step: int
    num_episodes: int
    num_learnt_from: int
    num_dropped: int
    reward: float
    drift: float
    loss: float
    num_failed: int = 0
    num_cut: int = 0
    num_tokens: int = 0
    num_groups: int = 0
    num_groups_alike: int = 0
    scores: str = ""
    """Numbers between blanks, with "None" for a missing one."""


@dataclass(frozen=True, slots=True)
class Saving:
    """The inner checkpoint is being written between two steps, or has been."""

    under_way: bool


@dataclass(frozen=True, slots=True)
class CheckpointFailed:
    """The inner checkpoint could not be written or read; training continues."""

    reason: str
    is_disk_full: bool = False


@dataclass(frozen=True, slots=True)
class BatchesSeen:
    """An attached script has begun with the batches of this digest."""

    tag: int


@dataclass(frozen=True, slots=True)
class LoopEnded:
    """An attached script takes no more steps; answered by `Linger`."""


Notice = (
    Ready
    | StepsDone
    | BatchesSeen
    | LoopEnded
    | Installed
    | Blended
    | SnapshotRefused
    | SampleCounted
    | Evaluated
    | IncomingScored
    | ShardOpened
    | Fitted
    | Remarked
    | Routed
    | Alive
    | Idle
    | ShareProcessed
    | Saving
    | CheckpointFailed
)
Message = Notice | RoundEnded | SnapshotTaken
"""A notice is complete in itself; the other two have a vector in shared memory."""


def pieces_of_share(step: int, episodes: Sequence[bytes]) -> Iterator[Learn]:
    """Splits packed episodes (`p2pdiloco.tasks.rl.episodes`) into commands."""
    whole = bytes(msgpack.packb(list(episodes)))
    for start in range(0, len(whole), PIECE_BYTES_MAX):
        end = start + PIECE_BYTES_MAX
        yield Learn(step, whole[start:end], is_last=end >= len(whole))


def episodes_in(share: bytes) -> list[bytes]:
    """Unpacks the joined pieces. Raises ChannelError unless they are a list of episodes."""
    match msgpack.unpackb(share):
        case [*episodes] if all(type(episode) is bytes for episode in episodes):
            return episodes
    raise ChannelError(f"a share of {len(share)} bytes is no list of episodes")


def _is_layer(name: object, row: object) -> bool:
    return type(name) is str and type(row) is list and all(type(n) is int and n >= 0 for n in row)
