"""The messages between the daemon and its learner process.

`learner.supervision.learner` is the daemon's end, and `learner.child.process` is the learner's.
Fragments travel in shared memory, where each has an `incoming` vector (to the learner) and an
`outgoing` vector (from it). One message says when a vector may be read, and another when it may be
written again. Nothing else guards that memory.

In the usual run, the daemon sends `Start`, and the learner answers `Ready`. The daemon then sends
an `Install` for each fragment, and the learner trains and reports `StepsDone`. For each merge, the
daemon asks for the local values with `TakeSnapshot`, and returns the result with another `Install`.

Some messages serve one kind of run. `EndRound` and `Blend` are for gossip. `Learn`, `Idle` and
`ShareProcessed` are for RL. `Advise`, `Linger`, `BatchesSeen` and `LoopEnded` are for a script that
has called `attach`, and takes the place of the learner process. In RL, a *share* is the part of a
step's episodes that this learner trains on.
"""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass
from itertools import accumulate, starmap
from typing import NamedTuple

import msgpack

from p2pdiloco.learn.paired_losses import ExampleLoss
from p2pdiloco.planning.evaluation import ANSWERS_S_MAX, UNKNOWN_SIZE
from p2pdiloco.protocol.ledger import kept_counters
from p2pdiloco_daemon.system.processes.channel import ChannelError

PIECE_BYTES_MAX = 1 << 18
"""The largest piece of an RL share in one message. The learner reads a piece between two steps."""

EXPERTS_MAX = 1 << 15
"""The most experts in one `Routed`. That is 64 layers of 512, which add 250 KB to the status."""

UNREQUESTED = 0
"""The request id of the snapshots that a learner sends unasked after `SnapshotEveryStep`."""

UNLIMITED = (1 << 63) - 1
"""Stands for no limit on bytes or tokens. It is the largest signed 64-bit integer."""

Answers = list[tuple[str, str, bool]]
"""Tuples of a prompt, the model's answer, and whether a limit cut that answer short."""


class Responses(NamedTuple):
    """A model's answers to the sample prompts, and its losses on the general chats.

    Those chats are everyday questions from outside the run's data, which reveal forgetting.
    """

    answers: Answers
    """If there are `general_losses`, the first answer is to the general prompt."""
    general_losses: tuple[ExampleLoss, ...] = ()


class HeldOutScore(NamedTuple):
    """The result of an evaluation. Only results of the same `precision` may be compared."""

    loss: float
    """The held-out loss in nats per token."""
    accuracy: float | None = None
    precision: str = "float32"
    num_examples: int = 0
    examples: tuple[ExampleLoss, ...] = ()
    """The loss of each example, if the task reports them."""


# Commands, from the daemon to the learner.


@dataclass(frozen=True, slots=True)
class Start:
    """Gives a new learner its settings, but no weights. It is the only command before `Ready`."""

    spec: str
    """The run spec as JSON."""
    directory: str
    """The directory of the inner checkpoint."""
    node_key: str
    """The node's peer id, which selects the order in which it reads the data."""
    device: str
    threads: int
    preferences: str = "{}"
    """A `p2pdiloco.models.memory.fit.Preferences` as JSON."""
    num_oom_kills: int = 0
    """The number of earlier learner processes that ran out of memory."""
    more_devices: str = ""
    """The devices of further ranks, separated by commas."""
    is_sharded: bool = False
    """Whether each rank holds a shard of the model (FSDP2), and not a whole copy (DDP)."""
    budget_bytes: int = UNLIMITED
    """The host memory that the node's limit leaves for all ranks and a rollout worker."""
    worker: str = ""
    """The backend of a rollout worker, for which the fit leaves room."""
    write_limit: int = 0
    """The node's budget for disk writes in bytes per day, or 0 for the default."""
    avoids_fp16: bool = False
    """Whether the model has overflowed fp16 in an earlier learner. That is not stored, so each
    `join` loads such a model twice."""
    system_kills: tuple[int, ...] = ()
    """Which of those earlier learners, numbered from 0, the system has killed for lack of RAM."""

    @property
    def host_ran_out(self) -> bool:
        """Whether the last learner lacked RAM, which offloading would worsen."""
        return self.num_oom_kills - 1 in self.system_kills


@dataclass(frozen=True, slots=True)
class Install:
    """Overwrites a fragment with `incoming[fragment]`, which must not change until `Installed`."""

    fragment: int
    version: int
    serial: int
    """The number of installs requested for this fragment, including replaced ones."""
    keep: float = 0.0
    """The part of its training since the merged snapshot that the learner keeps.

    The local values become `incoming` + keep * local, for the daemon has already subtracted keep *
    snapshot. The same part of the steps and tokens beyond the offered ones carries over.
    """
    offered_steps: int = 0
    """The steps in the snapshot that was offered for the merge; `offered_tokens` likewise."""
    offered_tokens: int = 0
    counts_all: bool = False
    """Whether those steps and tokens carry over in full, because the outer step makes up for the
    smaller share."""

    def kept(self, steps: int, tokens: int) -> tuple[int, int]:
        """Returns how many of the learner's steps and tokens carry over this install."""
        share = 1.0 if self.keep and self.counts_all else self.keep
        return kept_counters(share, steps - self.offered_steps, tokens - self.offered_tokens)


@dataclass(frozen=True, slots=True)
class ExpectInstall:
    """Announces an `Install` that will be sent as soon as the previous one is answered.

    The learner waits briefly for it. Otherwise, a learner whose step takes longer than a period
    would always be one version behind.
    """

    fragment: int


@dataclass(frozen=True, slots=True)
class SnapshotEveryStep:
    """Sets whether the learner sends an `UNREQUESTED` snapshot of each fragment after each step."""

    is_on: bool


@dataclass(frozen=True, slots=True)
class LearnerSettings:
    """Changes the trainer's settings from the next step on. A field that is None is left as is."""

    progress: int | None = None
    """The step of the run that the learning-rate schedule is at."""
    peaks: tuple[float, float] | None = None
    """The peak learning rates of AdamW and Muon."""
    factors: tuple[float, int] | None = None
    """The factors by which the scheduled learning rates and the spec's batch are multiplied."""
    blocks: bytes | None = None
    """The blocks of the data to read next; see `p2pdiloco.protocol.blocks.packed`."""


@dataclass(frozen=True, slots=True)
class Limit:
    """Makes the learner act as if paused once its process has trained `tokens` tokens in total."""

    tokens: int


@dataclass(frozen=True, slots=True)
class EndRound:
    """Ends a gossip round, once the fragment has been trained for at least one step.

    The learner copies its local values to `outgoing`, and continues from `incoming` + share *
    local. The daemon must not write either vector until `RoundEnded`.
    """

    fragment: int
    version: int
    serial: int
    share: float


@dataclass(frozen=True, slots=True)
class Blend:
    """Adds `incoming[fragment]` to local values trained from `version`. `Blended` answers."""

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
    """Whether the learner then stops training until the fragment is installed again."""


@dataclass(frozen=True, slots=True)
class ReleaseSnapshot:
    """Allows the learner to write `outgoing[fragment]` again."""

    fragment: int


@dataclass(frozen=True, slots=True)
class SetPaused:
    """Pauses or resumes training. A paused learner refuses a snapshot that needs a further step."""

    paused: bool


@dataclass(frozen=True, slots=True)
class Evaluate:
    """Requests an evaluation of the local model. `Evaluated` answers once that is complete."""


@dataclass(frozen=True, slots=True)
class EvaluateIncoming:
    """Requests an evaluation of the model in `incoming`.

    The learner owns all `incoming` vectors until it answers with `IncomingEvaluated`.
    """

    wants_answers: bool = False
    """Whether to give the model's `Responses` instead of computing the loss."""
    sample_share: float = 1.0
    """The size of the sample, relative to the standard one."""
    answers_s: float = ANSWERS_S_MAX
    """The time for writing the answers."""


@dataclass(frozen=True, slots=True)
class Learn:
    """Carries one piece of an RL share (see `pieces_of_share`).

    `ShareProcessed` answers once the whole share has been trained on or dropped.
    """

    step: int
    piece: bytes
    is_last: bool
    growth: int = 1
    """The step's size, as a multiple of the smallest step."""


@dataclass(frozen=True, slots=True)
class Stop:
    """Makes the learner save the inner checkpoint and exit."""


@dataclass(frozen=True, slots=True)
class Advise:
    """Carries a line of text for an attached script to show to its user."""

    text: str


@dataclass(frozen=True, slots=True)
class Linger:
    """Tells a script how long to stay after `LoopEnded`. A timeout of 0 lets it exit at once."""

    timeout_s: float
    is_merged: bool = False


TrainingCommand = LearnerSettings | Evaluate | EvaluateIncoming | Learn | Advise | Linger
"""The commands that concern the trainer and not the exchange of fragments."""

Command = (
    Start
    | Install
    | ExpectInstall
    | SnapshotEveryStep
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
    """A learner process has started without weights. The daemon must install each fragment."""

    num_parameters: int
    device: str
    step: int
    """The number of inner steps restored from the inner checkpoint."""
    overhead_s: float = 0.0
    """The fixed cost of an optimizer's update, from which the core chooses the learner's batch in a
    run that lets members divide it. Infinity makes the learner take whole batches."""
    shares_cores: bool = False
    """Whether it computes on all cores, so that the daemon's merges hold it up."""


@dataclass(frozen=True, slots=True)
class StepsDone:
    """Reports one or more inner steps. A step with a non-finite gradient counts no tokens."""

    step: int
    """The total number of inner steps that this node has taken."""
    steps: int
    tokens: int
    step_s: float
    """The time for computation and data, summed over all `steps`."""
    stall_s: float
    """The time between the steps: messages, installs, snapshots, checkpoints."""
    loss: float
    """The loss of the last step, in nats per token."""
    step_queued_s: float = 0.0
    """The part of `step_s` in which the learner waited for a core that other programs were
    using."""
    stall_queued_s: float = 0.0
    """The same part of `stall_s`. It is caused by a busy machine, and not by the swarm."""
    learning_rate: float = 0.0
    """AdamW's rate in the last step."""
    blocks: bytes = b""
    """The assigned data blocks that were begun, packed as in `LearnerSettings`."""
    processed_tokens: int = 0
    """All tokens of the steps, prompts included, or 0 if the learner does not count them."""
    gradient_norm: float = 0.0
    """The `StepResult.gradient_norm` of the last step."""


@dataclass(frozen=True, slots=True)
class Installed:
    """A fragment was overwritten at a step boundary.

    `steps` and `tokens` are the fragment's counters before the install reset them. `tokens` is the
    sum of the `StepsDone` since the previous install, and `steps` omits skipped steps. Both include
    what the previous install had kept.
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
    """Answers `Blend`. `done` is False if the fragment has another version, and was left as is."""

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
    """Answers a `TakeSnapshot` that the learner cannot fulfil."""

    request_id: int
    fragment: int
    reason: str


@dataclass(frozen=True, slots=True)
class SampleCounted:
    """Reports the size of the held-out data. It follows `Ready`."""

    num_tokens: int
    """The tokens in the standard sample, counted as in a step."""
    held_out: tuple[int, int, bool] = astuple(UNKNOWN_SIZE)
    """The fields of a `HeldOutSize`."""


@dataclass(frozen=True, slots=True)
class Evaluated:
    """The held-out loss of the local model."""

    loss: float
    """The loss in nats per byte."""
    step: int
    seconds: float
    predictions: bytes = b""
    """The model's predictions, packed by `p2pdiloco.learn.predictions`. Only gossip sends them."""
    loss_per_token: float = math.nan
    """The loss in nats per predicted token, which is the unit of the training loss."""
    accuracy: float = math.nan
    """The share of held-out examples that a classifier gets right."""
    num_examples: int = 0


@dataclass(frozen=True, slots=True)
class IncomingEvaluated:
    """Answers `EvaluateIncoming`. The learner has its own values and counters again."""

    loss: float
    """The loss in nats per token."""
    was_evaluated: bool
    """Whether there is a result: the loss, or the answers if those were requested."""
    accuracy: float = math.nan
    answers: str = ""
    """`Answers` as JSON."""
    precision: str = "float32"
    """The precision of the model's base. The daemon fills this in."""
    num_examples: int = 0
    seconds: float = 0.0
    examples: str = "[]"
    """A list of `ExampleLoss` as JSON. Beside `answers`, they are those of the general chats."""
    has_reused: bool = False
    """Whether the learner knew some of the examples' losses already."""

    @property
    def times_its_sample(self) -> bool:
        """Whether `seconds` is the time of the whole sample, and so predicts other evaluations."""
        return self.was_evaluated and not self.has_reused

    @property
    def score(self) -> HeldOutScore:
        accuracy = None if math.isnan(self.accuracy) else self.accuracy
        examples = tuple(ExampleLoss(*each) for each in json.loads(self.examples))
        return HeldOutScore(
            self.loss, accuracy, self.precision, self.num_examples, examples=examples
        )

    @property
    def responses(self) -> Responses:
        """The reply to a request for answers."""
        return Responses(json.loads(self.answers), self.score.examples)


@dataclass(frozen=True, slots=True)
class ShardOpened:
    """The learner has begun to read this training shard, and will need the following ones next."""

    index: int


@dataclass(frozen=True, slots=True)
class Fitted:
    """Reports the learner's precision and batching. It is sent after `Ready` and on each change."""

    precision: str
    micro_batch_size: int
    gradient_checkpointing: bool
    reason: str
    compilation: str = ""
    """The outcome of `--compile` in words, or empty without that flag."""
    budget_tokens: int = 0
    """The token budget of a micro-batch, or 0 if micro-batches have a fixed number of rows."""
    offloads_activations: bool = False
    num_streamed_layers: int = 0
    checkpoints_every_pass: bool = False
    """Whether gradient checkpointing, if it is on, also applies within `budget_tokens`."""


@dataclass(frozen=True, slots=True)
class Remarked:
    """A warning for the log. Training continues."""

    text: str


@dataclass(frozen=True, slots=True)
class Routed:
    """Reports how many tokens each expert of a mixture of experts got in the last `steps` steps."""

    step: int
    steps: int
    num_layers: int
    """The number of layers with experts, including any that `packed_counts` leaves out."""
    packed_counts: bytes

    @classmethod
    def of(cls, step: int, steps: int, counts: Mapping[str, Sequence[int]]) -> Routed:
        """Packs the token counts by layer and expert. Layers beyond `EXPERTS_MAX` are left out."""
        totals = accumulate(map(len, counts.values()))
        kept = {
            name: counts[name]
            for name, total in zip(counts, totals, strict=True)
            if total <= EXPERTS_MAX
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
    """Tells the watchdog of a new activity, or that the current one makes progress."""

    activity: str
    """The name of a `watchdog.Activity`."""
    num_done: int = 0
    num_total: int = 0
    """The number of tensors that are being loaded, or of examples being evaluated, or else 0."""


@dataclass(frozen=True, slots=True)
class Idle:
    """The learner of an RL run has run out of episodes. This is sent once for each such wait."""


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
    """Each reward function's score, separated by spaces, with "None" for a missing score."""
    mismatch: float = 0.0
    """The `drift` on the very weights that generated the share, or 0 if it is unknown."""


@dataclass(frozen=True, slots=True)
class Saving:
    """The learner has begun or finished writing the inner checkpoint between two steps."""

    under_way: bool


@dataclass(frozen=True, slots=True)
class CheckpointFailed:
    """The inner checkpoint could not be written or read; training continues."""

    reason: str
    is_disk_full: bool = False


@dataclass(frozen=True, slots=True)
class BatchesSeen:
    """Reports a digest of an attached script's first batches, to detect members with equal data."""

    tag: int


@dataclass(frozen=True, slots=True)
class LoopEnded:
    """An attached script will take no more steps. `Linger` answers."""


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
    | IncomingEvaluated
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
"""Any message from the learner. A `Notice` is complete in itself, while the other two come with a
vector in shared memory."""


def pieces_of_share(step: int, episodes: Sequence[bytes], growth: int = 1) -> Iterator[Learn]:
    """Splits packed episodes (`p2pdiloco.tasks.rl.episodes`) into commands."""
    whole = bytes(msgpack.packb(list(episodes)))
    for start in range(0, len(whole), PIECE_BYTES_MAX):
        end = start + PIECE_BYTES_MAX
        yield Learn(step, whole[start:end], is_last=end >= len(whole), growth=growth)


def episodes_in(share: bytes) -> list[bytes]:
    """Unpacks the joined pieces. Raises ChannelError unless they are a list of episodes."""
    match msgpack.unpackb(share):
        case [*episodes] if all(type(episode) is bytes for episode in episodes):
            return episodes
    raise ChannelError(f"a share of {len(share)} bytes is not a list of episodes")


def _is_layer(name: object, row: object) -> bool:
    return type(name) is str and type(row) is list and all(type(n) is int and n >= 0 for n in row)
