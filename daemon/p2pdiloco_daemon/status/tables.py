"""Status sections that the page draws as tables; use them through `view`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated

from p2pdiloco_daemon.status.figures import Metric


class FragmentSync(StrEnum):
    """The state of this node's copy of a fragment, against the newest known version."""

    IN_SYNC = "in_sync"
    BEHIND = "behind"
    DIVERGED = "diverged"
    """Our state at this version is not the lineage's: being replaced by fetching."""
    FETCHING = "fetching"
    EMPTY = "empty"


class Role(StrEnum):
    LEARNER = "learner"
    BOOTSTRAP = "bootstrap"
    """Only earlier releases list the bootstrap peer, which trains nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DispatchedWorker:
    """The deliveries of one rollout worker since this node started."""

    peer: str
    turns: int
    tokens: int
    token_share: float | None = None
    """Its share of the tokens that all listed workers have generated; None before the first."""
    cached_share: float | None
    """The share of prompt tokens served from its cache."""
    failures: int
    lies: int
    """Turns that failed verification."""
    last_problem: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """One finished or abandoned merge of one fragment."""

    fragment: int
    version: int
    """The version it made, or would have made."""
    term: int
    attempt: int
    synchronizer: str
    contributors: Sequence[str]
    outcome: str
    """One word, for example "merged", "abandoned", "superseded"."""
    reason: str
    """Why it closed as it did, one sentence for a reader."""
    seconds_ago: float
    duration_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Fragment:
    index: int
    version: Annotated[int, Metric("fragment_version", "Version of the fragment held here.")]
    head_version: Annotated[int, Metric("fragment_head_version", "Newest version in the swarm.")]
    state: FragmentSync
    num_values: int
    digest: str | None = None
    """First characters of the state digest: equal on all nodes that hold this version. None while
    nothing is held, and for the moment in which the version changes."""
    record_digest: str | None = None
    """Digest of the merge record that made this version; None for version 0."""
    local_steps: int = 0
    """Inner steps since this fragment was last overwritten."""
    merged_tokens: int = 0
    """Tokens of all merges in this version's lineage; equals the sum of all nodes' `merged`."""
    damaged_times: Annotated[int, Metric("fragment_damaged_total", "Memory corruptions found.")] = 0
    mended_s_ago: float | None = None
    """When a copy that was damaged, or had diverged, was last replaced."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    peer: str
    name: str
    """Chosen by that peer: untrusted text."""
    is_self: bool = False
    alive: bool = True
    has_left: bool = False
    """It said goodbye, to pause or for good."""
    ready: bool = True
    """Holds every fragment and can take part in a round."""
    role: Role = Role.LEARNER
    versions_behind: int | None = None
    step_s: float | None = None
    tokens_per_s: float | None = None
    """The tokens that the run counts: of chats, only the answers."""
    processed_tokens_per_s: float | None = None
    """All tokens, prompts included; null where this peer cannot know their share."""
    last_heard_s: float | None = None
    """Seconds since it was last heard of; 0 for this node."""
    is_synchronizer: bool = False
    invite_name: str | None = None
    """The owner's name for the invite that admitted it, or else the start of its id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NextSync:
    """When this node wants the next merge of one fragment."""

    fragment: int
    steps: int
    """Inner steps since it was last received."""
    opens: int
    """Steps after which it may be merged."""
    closes: int
    """Steps after which the merge can no longer be deferred."""
    asks_for_time: bool
    reason: str
    """Why this node wants it merged now, or waits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Bound:
    """A bound on the latency of answers at the current load."""

    bound_s: float | None
    """95 % of the answers should take no longer; None if that cannot be said."""
    late: float | None
    """The share of answers that took longer than the target."""
    coverage: float | None
    """The share of recent answers that met their bound; the target is 0.95."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pacing:
    """When merges come in a run that leaves slack, and what that rests on."""

    policy: str
    sentence: str
    """The fragment that is nearest to its next merge, and why it is merged or waits."""
    pressure: Mapping[str, float] = field(default_factory=dict)
    """The load by source ("link", "serving", "checkpoint", "owner"), from 0 to 1."""
    fragments: Sequence[NextSync] = ()
    target_s: float | None = None
    """The latency target of an answer served here; None while nothing is served here."""
    per_token: bool = False
    """Whether the target and the bounds are seconds per token of the node's own completions."""
    quiet: Bound | None = None
    """The bound with no transfer or merge in flight."""
    syncing: Bound | None = None
    """The bound during a transfer or merge."""
    answers_total: int = 0
    relearned: int = 0
    """Resets of the latency model, made when the machine's behaviour changed."""
