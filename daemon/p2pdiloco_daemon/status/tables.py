"""The status sections that the page draws as tables. Import them from `view`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated

from p2pdiloco_daemon.status.figures import Metric, Private


class FragmentSync(StrEnum):
    """How this node's copy of a fragment compares with the newest known version."""

    IN_SYNC = "in_sync"
    BEHIND = "behind"
    DIVERGED = "diverged"
    """The local state does not match the lineage at this version, and is being fetched again."""
    FETCHING = "fetching"
    EMPTY = "empty"


@dataclass(frozen=True, slots=True, kw_only=True)
class DispatchedWorker:
    """What one rollout worker has delivered since this node started."""

    peer: str
    turns: int
    tokens: int
    token_share: float | None = None
    """Its share of the tokens that all listed workers have generated; None before the first."""
    cached_share: float | None
    """The share of prompt tokens served from its cache."""
    failures: int
    last_problem: Annotated[str | None, Private()] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """One finished or abandoned merge of one fragment."""

    fragment: int
    version: int
    """The version that the round made, or would have made."""
    term: int
    attempt: int
    synchronizer: str
    contributors: Sequence[str]
    outcome: str
    """One word, for example "merged", "abandoned", "superseded"."""
    reason: str
    """A sentence on why the round ended as it did."""
    seconds_ago: float
    duration_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Fragment:
    """This node's copy of one fragment."""

    index: int
    version: Annotated[int, Metric("fragment_version", "Version of the fragment held here.")]
    head_version: Annotated[int, Metric("fragment_head_version", "Newest version in the swarm.")]
    state: FragmentSync
    num_values: int
    digest: str | None = None
    """The first characters of the state's digest, which is equal on all nodes with this version. It
    is None while no state is held, and for a moment whenever the version changes."""
    record_digest: str | None = None
    """Digest of the merge record that made this version; None for version 0."""
    local_steps: int = 0
    """Inner steps since this fragment was last overwritten."""
    merged_tokens: int = 0
    """The tokens of all merges that led to this version: the sum of all nodes' `merged`."""
    damaged_times: Annotated[int, Metric("fragment_damaged_total", "Memory corruptions found.")] = 0
    mended_s_ago: float | None = None
    """The seconds since a damaged or diverged copy was last replaced."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A node of the run, as this node sees it."""

    peer: str
    name: str
    """The name that the member has chosen. It is untrusted text."""
    is_self: bool = False
    alive: bool = True
    has_left: bool = False
    """Whether the member has said goodbye, to pause or for good."""
    ready: bool = True
    """Whether the member holds every fragment, and can take part in a round."""
    is_loading: bool = False
    """Whether the member still fetches or loads the model. It then counts in no speed."""
    versions_behind: int | None = None
    step_s: float | None = None
    tokens_per_s: float | None = None
    """The member's speed in the tokens that the run counts. In chats, only answers count."""
    processed_tokens_per_s: float | None = None
    """The speed in all tokens, prompts included, or None if this peer cannot know their share."""
    last_heard_s: float | None = None
    """The seconds since the last news of the member, and 0 for this node."""
    is_synchronizer: bool = False
    invite_name: str | None = None
    """The owner's name for the invite that admitted the member, or else the start of its id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NextSync:
    """When this node wants the next merge of one fragment."""

    fragment: int
    steps: int
    """The inner steps since the fragment was last received."""
    opens: int
    """The number of steps after which the fragment may be merged."""
    closes: int
    """The number of steps after which the merge can no longer be deferred."""
    asks_for_time: bool
    """Whether this node asks the synchronizer to defer the merge."""
    reason: str
    """Why this node wants the merge now, or wants to wait."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Bound:
    """A bound on the latency of answers at the current load."""

    bound_s: float | None
    """The time within which 95 % of the answers should come, or None if that is not known."""
    late: float | None
    """The share of answers that took longer than the target."""
    coverage: float | None
    """The share of recent answers that met their bound; the target is 0.95."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pacing:
    """When this node wants its merges in a paced run, and the measurements behind that."""

    policy: str
    sentence: str
    """Says which fragment is merged next, and why that merge is ready or deferred."""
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
    """How often the latency model was reset, because the machine's behaviour had changed."""
