"""The schema of the status, from which the JSON, the metrics, the command and the page are made.

The fields are the keys of `GET /api/status`. A `Metric` annotation exports a field, and a `Figure`
shows it to people. Any field that may quote the data must be marked `Private`. Only a client with
the page's access token, a secret in the page's address, gets such a field.

Fields may be added, but none is ever renamed or changes its unit. Durations (`_s`) are monotonic
seconds, and `None` means that a value is unknown or does not apply. The sections that are not
frozen are the base classes of reports, which are updated in place.

Begin with `Status`, near the end. Its fields hold the sections, which are dataclasses too. Further
sections are defined in `workers.py`, `whole_run.py` and `swarm.py`. `figures.py`
explains the arguments of the annotations. The docstrings of the sections and their fields are
published in docs/reference/status.md. There, a field's docstring follows the help of its `Metric`
or the docstring of its section, so it says only what those do not.
"""

import dataclasses
import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Annotated, Any

from p2pdiloco.limits.settings import WRITE_BYTES_PER_DAY_DEFAULT
from p2pdiloco_daemon.status import whole_run
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.status.figures import Figure, Metric, Private, private_fields
from p2pdiloco_daemon.status.figures import JsonObject as JsonObject
from p2pdiloco_daemon.status.findings import Finding
from p2pdiloco_daemon.status.findings import NodeState as NodeState
from p2pdiloco_daemon.status.findings import Remaining as Remaining
from p2pdiloco_daemon.status.swarm import Fragment as Fragment
from p2pdiloco_daemon.status.swarm import FragmentSync as FragmentSync
from p2pdiloco_daemon.status.swarm import Member as Member
from p2pdiloco_daemon.status.swarm import Pacing as Pacing
from p2pdiloco_daemon.status.swarm import Plan as Plan
from p2pdiloco_daemon.status.swarm import Round as Round
from p2pdiloco_daemon.status.whole_run import ResultRow
from p2pdiloco_daemon.status.workers import DispatchedWorker as DispatchedWorker
from p2pdiloco_daemon.status.workers import Dispatching as Dispatching
from p2pdiloco_daemon.status.workers import Episode as Episode
from p2pdiloco_daemon.status.workers import Experts as Experts
from p2pdiloco_daemon.status.workers import Fit as Fit
from p2pdiloco_daemon.status.workers import Learner as Learner
from p2pdiloco_daemon.status.workers import LearnerState as LearnerState
from p2pdiloco_daemon.status.workers import Learning as Learning
from p2pdiloco_daemon.status.workers import Rollouts as Rollouts
from p2pdiloco_daemon.status.workers import RolloutState as RolloutState
from p2pdiloco_daemon.system.private_text import redacted, unmarked

CURVE_POINTS_MAX = 500
"""The most points that are sent of a curve. That is enough for a chart, and only 10 kB of JSON."""
ROUNDS_MAX = 20
"""The most rounds in the JSON, which has the newest."""
EVENTS_MAX = 50
"""The most lines of the page's log in the JSON, which has the newest."""
MEMBERS_MAX = 200
"""The most members that are listed, which bounds the work of the page and of the event loop.
`num_members` counts the others too."""
LEARNER_SECTIONS = ("learner", "tokens")
"""The sections that the owner's node lacks while it has no learner. Its JSON then has null for
them, and its metrics omit them."""

type CurvePoint = tuple[int, float]
"""An inner step, and a curve's value there."""

type Totals = Mapping[str, Mapping[Hashable, float]]
"""Values by the name of their metric, and then by their labels."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The run's identity, and the words in which its task counts and evaluates."""

    id: str
    """Hex digest of the signed run spec. Until the node has the spec, it is `membership_id`."""
    name: str
    membership_id: str = ""
    """The id for which invites are made. All runs of these members share it."""
    task: str | None = None
    is_script: bool = False
    """Whether the members train in scripts of their own."""
    generates_text: bool = False
    unit: str = "token"
    """The unit of the fields and metrics that speak of tokens: "token" or "image"."""
    scored_on: str = "held-out"
    """"held-out", or "training-set" if there is too little data to hold any out. The keys say
    "held_out" in either case."""
    loss_per: str = "token"
    """The loss is in nats per "token", "image" or "pair"."""
    accuracy_name: str = "accuracy"
    """What the task calls its accuracy, such as "exact match"."""
    accuracy_meaning: str = "examples that the model gets right"


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """A piece of work that is under way, such as a download, a load or an evaluation."""

    what: str
    unit: str = "byte"
    """What `done` and `total` count: "byte", "tensor", "example", "model", or "" for nothing."""
    done: int = 0
    total: int | None = None
    done_bytes: int
    """The same as `done` if the unit is bytes, and otherwise 0."""
    total_bytes: int | None
    percent: float | None
    bytes_per_s: float | None
    left_s: float | None
    elapsed_s: float = 0.0
    words: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Files:
    """Where the data and the base model come from."""

    base_source: Annotated[str | None, Figure("Base model", "text", "setup")] = None
    data_source: Annotated[str | None, Figure("Data", "text", "setup"), Private()] = None
    data_notes: Annotated[Sequence[str], Private()] = ()
    """Says which parts of this member's own data were read or skipped."""
    shards_held: Annotated[
        int | None,
        Metric("shards_held", "Training shards on this node's disk."),
        Figure("Shards here", "count", "setup", "of {shards_total:count}"),
    ] = None
    shards_total: Annotated[int | None, Metric("shards_in_run", "Training shards in the run.")] = (
        None
    )
    problem: Annotated[str | None, Private()] = None
    """Why a required file is currently unavailable."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenLedger:
    """The ledger of this node's tokens, each of which counts once for each fragment.

    `processed = merged + pending + rejected + lost` holds exactly.
    """

    processed: Annotated[
        int,
        Metric("tokens_processed_total", "Token-fragments trained on."),
        Metric("ledger_tokens_processed", "Token-fragments trained on, over all restarts."),
    ] = 0
    merged: Annotated[int, Metric("tokens_merged", "Token-fragments in the current lineage.")] = 0
    pending: Annotated[int, Metric("tokens_pending", "Token-fragments not merged yet.")] = 0
    rejected: Annotated[
        Mapping[str, int],
        Metric("tokens_rejected_total", "Offered but not merged.", ["reason"]),
        Metric("ledger_tokens_rejected", "Not merged, as the ledger now has it.", ["reason"]),
    ] = field(default_factory=dict)
    lost: Annotated[
        Mapping[str, int],
        Metric("tokens_lost_total", "Lost with a crash or lineage.", ["reason"]),
        Metric("ledger_tokens_lost", "Lost, as the ledger now has it.", ["reason"]),
    ] = field(default_factory=dict)
    unit: str = "token-fragments"

    @property
    def rejected_total(self) -> int:
        return sum(self.rejected.values())

    @property
    def lost_total(self) -> int:
        return sum(self.lost.values())

    @property
    def adds_up(self) -> bool:
        accounted = self.merged + self.pending + self.rejected_total + self.lost_total
        return self.processed == accounted


@dataclass(frozen=True, slots=True, kw_only=True)
class Synchronizer:
    """The node that is expected to run the next round of fragment 0."""

    peer: str
    is_self: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ByteCount:
    sent_bytes: int = 0
    received_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    sent_bytes: Annotated[int, Metric("sent_bytes_total", "Bytes sent to peers.")] = 0
    received_bytes: Annotated[int, Metric("received_bytes_total", "Bytes received from peers.")] = 0
    by_kind: Mapping[str, ByteCount] = field(default_factory=dict)
    """The bytes by purpose ("message", "contribution", "merge", "state", ...)."""
    upload_limit_bytes_per_s: Annotated[
        float | None, Metric("upload_limit_bytes_per_second", "Rate limit for payloads, if any.")
    ] = None
    """There is no limit until the link has been saturated once."""
    upload_capacity_bytes_per_s: float | None = None
    """The uplink's measured capacity, or its share of a relay's."""
    relay_limit: Annotated[str | None, Figure("Limited by a relay", "text", optional=True)] = None
    """Says which relay limits this node, if any."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Path:
    peer: str
    kind: str
    """One of "direct", "relayed", or "none" if the last dial has failed."""
    words: str
    """A description that names the relay, or the cause if there is no path."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """The process that carries this node's connections."""

    connected: bool = True
    """False while the process restarts."""
    restarts: Annotated[int, Metric("network_restarts_total", "Network process restarts.")] = 0
    last_error: str | None = None
    """Why the process ended the last time."""
    reach: Annotated[str | None, Figure("Reached by others", "text")] = None
    tunnel: Annotated[str | None, Figure("Tunnel", "text", optional=True)] = None
    """Where the tunnel meets others, or why it does not; None if the run names no relays."""
    paths: Sequence[Path] = ()
    """The peers that are connected, and then those that could not be dialed."""
    num_dependents: Annotated[
        int | None,
        Figure("Members with no other relay", optional=True),
    ] = None
    """The number of members that lose others when this peer stops, or None if there are none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopLag:
    """The lag of the daemon's event loop, over the last minute or so."""

    p50_ms: float = 0.0
    p99_ms: Annotated[
        float,
        Figure("Event-loop lag", "ms", note="p99, max {max_ms:ms}", warn_above=50, bad_above=250),
    ] = 0.0
    max_ms: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """How the model is being saved, and how much the node writes to its disk."""

    last_saved_s_ago: Annotated[
        float | None,
        Metric("checkpoint_age_seconds", "Seconds since the last save."),
        Figure("Checkpoint", "ago"),
    ] = None
    error: Annotated[str | None, Figure("Last save failed", "text")] = None
    bytes_on_disk: Annotated[
        int, Metric("checkpoint_bytes", "Bytes of checkpoints on disk."), Figure("On disk", "bytes")
    ] = 0
    written_last_day_bytes: Annotated[
        int | None,
        Metric("disk_written_last_day_bytes", "Bytes written to storage in the last 24 hours."),
        Figure("Written in 24 h", "bytes", warn_above="budget_bytes_per_day", optional=True),
    ] = None
    """The count covers all of the node's processes, and exists only on Linux."""
    budget_bytes_per_day: Annotated[
        int,
        Metric("disk_budget_bytes_per_day", "Bytes that steady writes may take in a day."),
        Figure("Daily write budget", "bytes"),
    ] = WRITE_BYTES_PER_DAY_DEFAULT
    at_risk_s: Annotated[
        float | None,
        Metric("at_risk_seconds", "Seconds of training that a crash of all nodes can lose."),
        Figure("A crash of all nodes can lose", "duration", optional=True),
    ] = None
    """That is `save_period_s`, plus the time until the slowest member's work is merged."""
    save_period_s: Annotated[
        float | None, Metric("save_period_seconds", "Longest time between two saves of the model.")
    ] = None
    """The period grows while saves fail, and is None if every merge is written."""
    why_over_budget: Annotated[str | None, Figure("Budget not kept", "text")] = None
    unsaved_merges: Annotated[
        int,
        Metric("unsaved_merges", "Merges that wait in memory for the write budget."),
        Figure("Merges deferred by the budget"),
    ] = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Disagreement:
    """The distance between this node and its gossip partners."""

    outputs: Annotated[
        float | None,
        Metric("output_disagreement", "Mean Jensen-Shannon distance to the latest partners, 0..1."),
        Figure(
            "Disagreement",
            ".3f",
            "headline",
            "parameters: {parameters_share:percent}",
            unless=("overview",),
        ),
    ] = None
    """The distance is between predictions on a fixed input, and rises before the loss spikes."""
    parameters: Annotated[
        float | None, Metric("parameter_disagreement", "Euclidean distance before the last mix.")
    ] = None
    parameters_share: float | None = None
    """The same distance, relative to the norm of the parameters."""
    curve: Sequence[CurvePoint] = ()
    """The points (inner step, `outputs`)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    seconds_ago: float
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The whole status of a member's node or of a bootstrap peer."""

    protocol_version: int
    app_version: str
    peer_id: str
    node_name: str
    run: Run
    state: NodeState
    sentence: str
    """The node's activity and its reason. Without the page's access token, it has only the
    headlines of `findings`."""
    findings: Sequence[Finding] = ()
    """The most important finding comes first."""
    remaining: Remaining | None = None
    """What this peer still does after the training, or None if nothing."""
    control: Control | None = None
    own_control: Control | None = None
    """A copy of `control`, which only the owner's node has."""
    deadline: whole_run.Deadline | None = None
    directory: str | None = None
    page_url: str | None = None
    progress: Sequence[Progress] = ()
    files: Files = field(default_factory=Files)
    completion: whole_run.Completion | None = None
    access: whole_run.Access | None = None
    orders: Sequence[whole_run.Order] | None = None
    """The owner's last orders, newest first; None while the node starts."""
    learning_rates: whole_run.LearningRates | None = None
    defences: whole_run.Defences | None = None
    """The flagged members and the audits; None unless the run is robust."""
    overview: whole_run.Overview | None = None
    results: Sequence[ResultRow] = ()
    """The rows are set at the end of a run on the members' own data. A member has only its own row,
    and the bootstrap peer has all."""
    general: whole_run.GeneralResult | None = None
    """Every node has this section at the end of a run."""
    result: whole_run.ResultSummary | None = None
    """This section is set once the owner's signed result has reached this node."""
    ollama: whole_run.OllamaStep | None = None
    """This section is None on the owner's node, and if Ollama cannot run the model."""
    follows: Annotated[str | None, Private()] = None
    """With `join --follow`: whom this machine follows, and which runs it has trained."""
    learning: Learning | None = None
    learner: Learner = field(default_factory=Learner)
    loss_curve: Sequence[CurvePoint] = ()
    """(inner step, training loss in nats per token)."""
    held_out_curve: Sequence[CurvePoint] = ()
    """(inner step, held-out loss in nats per byte)."""
    held_out_per_token_curve: Sequence[CurvePoint] = ()
    """(inner step, held-out loss in nats per token)."""
    held_out_accuracy_curve: Sequence[CurvePoint] = ()
    """(inner step, held-out accuracy, 0 to 1)."""
    experts: Experts | None = None
    """This section is None unless the model has experts."""
    reward_curve: Sequence[CurvePoint] = ()
    """(step of the swarm, mean reward of this node's episodes). The bootstrap peer has the mean of
    all members."""
    recent_episodes: Annotated[Sequence[Episode], Private()] = ()
    """The list is a sample of the episodes that this node learns from, newest first. The bootstrap
    peer has a member's."""
    tokens: TokenLedger = field(default_factory=TokenLedger)
    rollouts: Rollouts | None = None
    dispatching: Dispatching | None = None
    run_merges: Annotated[
        int | None,
        Metric("run_merges", "Merges in the whole run, summed over the fragments."),
        Figure("Merges", "count", "headline", "of the members' updates"),
    ] = None
    merges_total: Annotated[int, Metric("merges_total", "Merges applied by this process.")] = 0
    first_merge_s: Annotated[
        float | None, Metric("first_merge_seconds", "Start to first applied merge.")
    ] = None
    term: Annotated[int, Metric("term", "Term of the synchronizer order.")] = 0
    attempt: int = 0
    synchronizer: Synchronizer | None = None
    disagreement: Disagreement | None = None
    """This section is None unless the run gossips."""
    running_s: Annotated[
        float | None,
        Metric("running_seconds", "Seconds that this peer has run, over all its starts."),
        Figure("Running for", "duration", "headline", "step {learner[step]:count}"),
    ] = None
    """The time stops growing when the run is finished."""
    uptime_s: Annotated[float, Metric("uptime_seconds", "Seconds since the daemon started.")]
    rounds: Sequence[Round] = ()
    """The newest round comes first."""
    plan: Plan | None = None
    """This section is None unless the run is adaptive and some learner has made a step."""
    pacing: Pacing | None = None
    """This section is None unless the run may postpone a merge."""
    fragments: Sequence[Fragment] = ()
    members: Sequence[Member] = ()
    """Only the nodes that have a learner are listed, which may include this one."""
    traffic: Traffic = field(default_factory=Traffic)
    loop_lag: LoopLag = field(default_factory=LoopLag)
    refusals: Annotated[
        Mapping[str, int], Metric("refusals_total", "Refused messages and payloads.", ["reason"])
    ] = field(default_factory=dict)
    checkpoint: Checkpoint = field(default_factory=Checkpoint)
    network: Network = field(default_factory=Network)
    events: Annotated[Sequence[Event], Private()] = ()
    """The page's log, newest first."""
    counters: Totals = field(default_factory=dict)
    """The values of the Prometheus counters; see `metrics.py`. The JSON leaves them out."""

    @property
    def only_follows(self) -> bool:
        """Whether this is the owner's node, and it has no learner now."""
        return self.overview is not None and not self.overview.has_learner

    def to_json(self, *, redact: bool = False) -> JsonObject:
        """Returns the document of `GET /api/status`, with plain types, bounded lists and no NaN.

        With `redact`, the `Private` fields are empty, and other texts lose what may quote the data.
        """
        bounded = dataclasses.replace(
            self,
            loss_curve=self.loss_curve[-CURVE_POINTS_MAX:],
            held_out_curve=self.held_out_curve[-CURVE_POINTS_MAX:],
            held_out_per_token_curve=self.held_out_per_token_curve[-CURVE_POINTS_MAX:],
            held_out_accuracy_curve=self.held_out_accuracy_curve[-CURVE_POINTS_MAX:],
            reward_curve=self.reward_curve[-CURVE_POINTS_MAX:],
            rounds=self.rounds[:ROUNDS_MAX],
            members=self.members[:MEMBERS_MAX],
            results=self.results[:MEMBERS_MAX],
            events=self.events[:EVENTS_MAX],
            counters={},
        )
        document: JsonObject = _plain(bounded, redact)
        del document["counters"]
        document["is_redacted"] = redact
        if redact:
            document["sentence"] = " ".join(each["headline"] for each in document["findings"])
        document["num_members"] = len(self.members)
        document["tokens"] |= {
            "rejected_total": self.tokens.rejected_total,
            "lost_total": self.tokens.lost_total,
            "adds_up": self.tokens.adds_up,
        }
        return document | dict.fromkeys(LEARNER_SECTIONS if self.only_follows else ())


def snapshot[T](section: type[T], source: object, **values: object) -> T:
    """Builds a section from `values`, and its other fields from the attributes of `source`."""
    assert dataclasses.is_dataclass(section)
    names = (f.name for f in dataclasses.fields(section) if f.name not in values)
    return section(**{name: getattr(source, name) for name in names}, **values)


def _plain(value: object, redact: bool) -> Any:
    """Converts `value` to JSON types. NaN and infinity become null."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, str):
        return redacted(value) if redact else unmarked(value)
    if value is None or isinstance(value, int):
        return value
    if dataclasses.is_dataclass(value):
        values = {f.name: getattr(value, f.name) for f in dataclasses.fields(value)}
        section: type = type(value)
        return _plain(values | private_fields(section) if redact else values, redact)
    if isinstance(value, Mapping):
        return {str(key): _plain(item, redact) for key, item in value.items()}
    if isinstance(value, Sequence):
        return [_plain(item, redact) for item in value]
    raise TypeError(f"a status holds no {type(value).__name__}")
