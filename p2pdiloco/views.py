"""The frozen views through which the daemon reads a core. `Node.read` builds them.

A view shows the core as its last event left it, and shares nothing that the core changes later. It
may therefore be passed to another thread, but must be taken again after a wait. Times are on the
core's monotonic clock.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pdiloco.pacing.pacer import Latency, NextSync, Served
from p2pdiloco.pacing.policies import Pressure
from p2pdiloco.planning.adaptive import RoundPlan
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.names import shown_name
from p2pdiloco.protocol.signed.lineage import Chain, Record
from p2pdiloco.protocol.signed.orders import Amendment, Order, Roster, RosterEntry, Target
from p2pdiloco.protocol.state import RoundOutcome
from p2pdiloco.protocol.suspicion import Accusation
from p2pdiloco.protocol.wire import Heartbeat


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressView:
    """How far the run is on its way from the start to a final model."""

    awaits_start: bool
    why_not_started: str
    """A sentence that names the members for which the start is waiting."""
    tokens_merged: int
    end_tokens: int | None
    pauses_learner: bool
    """Whether the run has yet to start, or is at its end."""
    running_s: float
    """How long this node has run, over all its starts, while the run was not finished."""

    epoch: int
    """The number of the owner's newest rollback order, or 0 before any."""
    rollback_targets: tuple[Target, ...]
    """The state to which the owner's newest rollback takes each fragment; empty before any."""
    is_rolling_back: bool
    is_changing_lineage: bool
    """Whether the held fragments may belong to two different models."""
    has_unchecked_work: bool
    """Whether the model has unwitnessed work that was kept without a check of its loss."""

    is_ending: bool
    """Whether the run has reached its end, which includes the time after it has finished."""
    is_drained: bool
    """Whether the last work is merged, and no better model than ours is known."""
    is_delivered: bool
    """Whether the bootstrap peer is known to have ended with our model, even before a restart."""
    is_final: bool
    """Whether the model is agreed, and nobody is missing who may hold another."""
    lacks_final_model: bool
    """Whether the bootstrap peer has announced a final model that is better than ours."""
    was_here_before_end: bool
    """Whether this node has heard from the bootstrap peer before the end, since its own start."""
    awaits_partners: bool
    """Whether the end waits for silent members that may hold the final model."""
    end_explanation: str
    """What the end is waiting for, or how it went."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FragmentView:
    index: int
    chain: Chain | None
    """A copy of the merge records, or None while this node holds no state of the fragment."""
    version: int
    """The version that this node holds, or -1."""
    newest_seen: int
    """The newest version that anybody is known to hold, or -1."""
    steps: int
    """The learner's steps since it last received the fragment."""
    steps_on_version: int
    """Equals `steps` if the learner holds `version`, and is otherwise 0."""
    is_fetching: bool
    """Whether a request for records, or a catch-up, is under way."""
    is_catching_up: bool
    is_rolling_back: bool
    returns_to_fallback: bool
    """Whether a reload from our own disk gives the old model, which is kept as a fallback during a
    trial or a change of lineage."""
    is_diverged: bool
    """Whether our state is corrupt or differs from a merge record, and must be fetched again."""
    times_damaged: int
    mended_at: float | None
    """When a corrupt state was last replaced."""
    contributes_to: PeerId | None
    """The peer that may pull our contribution."""
    aggregates_for: PeerId | None
    """The synchronizer that may pull our group's contribution."""

    @property
    def head(self) -> Record | None:
        return self.chain.head if self.chain else None


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    """Another node."""

    peer: PeerId
    heartbeat: Heartbeat | None
    """The last one that it sent to us directly."""
    last_news_at: float
    """When we last heard from it or of it, or -inf."""
    overdue_s: float
    """The time since its timeout, which is negative before that."""
    is_alive: bool
    has_left: bool
    is_ready: bool
    is_training: bool
    """Whether it counts among those who train now, in every count that people see."""
    is_loading: bool
    """Whether it is here, but still fetches the model or starts its learner."""
    is_owner: bool
    """Before its first heartbeat, this is assumed of a peer that serves the initial weights."""
    has_learner: bool
    """Whether it trains or is about to. Until the owner's node says so, it is taken not to."""
    is_flagged: bool
    is_trusted: bool
    """Whether it is neither banned nor flagged."""
    uplink_mb_s: float

    @property
    def name(self) -> str:
        """The member's own name, if that is fit to be shown; otherwise its short id."""
        return shown_name(self.peer, self.heartbeat.name if self.heartbeat else "")


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingView:
    """This node's own part in the training. A speed is 0 while it is unknown."""

    is_ready: bool
    """Whether this node holds every fragment and takes part in rounds."""
    is_loading: bool
    is_settling: bool
    """Whether this node has been asked to join no more rounds."""
    has_learner: bool
    """Whether this node is to train, even if its learner is still starting."""
    is_learner_alive: bool
    is_stalled: bool
    step_s: float
    update_s: float
    """The time of one optimizer update, with the batch that suits this learner."""
    tokens_per_s: float
    """This node's speed over the last minutes."""
    learning_speed: float
    """In an RL run, the tokens that the learner learns from in a second."""
    is_behind: bool
    """Whether an RL learner is still in a step that it began on an earlier version."""
    uplink_mb_s: float
    is_uplink_too_slow: bool
    """Whether this node only follows the merges, because its uplink is too slow to contribute."""
    decay: float | None
    """The factor by which the learning rates have decayed, in a run in which they do."""
    member_factor: float | None
    """The factor on this member's learning rates, or None unless members have their own."""
    amendment: Amendment
    """The owner's amendment that the learner follows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SpeedView:
    """The speed of the members who train now, in the tokens that the run counts."""

    members: tuple[float, ...]
    """The tokens per second of each of them, or of a sample in a large swarm."""
    tokens_per_s: float
    """The sum over all of them."""
    is_measured: bool
    """Whether most of that sum comes from speeds that were measured over enough steps."""
    left_s: float | None
    """The time until the run's tokens are merged; None unless it has an end and `is_measured`."""
    is_complete: bool = False
    """Whether no member is still loading, and every speed was measured over enough steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptView:
    """What has become of an attached script's work."""

    tokens: Totals
    has_pending_tokens: bool
    tokens_at_loop_end: Totals | None
    """None while the script's training loop runs."""
    batches_tag: int
    """A digest of the script's first batches, or 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundsView:
    """The recent rounds, and the plan for the next."""

    recent: tuple[RoundOutcome, ...]
    num_merges: int
    """The merges that this node has applied since it started."""
    plan: RoundPlan | None
    period_s: float
    """The planned time between two merges of a fragment, or 0 while no learner steps."""
    work_s: float
    """In an RL run, the time from a merge until the next round last opened; 0 if unknown."""
    num_ready: int
    """The nodes that take part in rounds, which may include this one."""
    lacks_quorum: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class AttendanceView:
    """Which members of the roster are missing, in a run on the members' own data."""

    absent: tuple[RosterEntry, ...]
    awaited: tuple[RosterEntry, ...]
    """The absent members for which the learners rest."""
    left_behind: tuple[RosterEntry, ...]
    """The absent members without which the run has trained, and for which it does not wait."""
    why_waiting: str


@dataclass(frozen=True, slots=True, kw_only=True)
class OrdersView:
    """The owner's orders, oldest first, with the newest amendment and roster."""

    orders: tuple[Order, ...]
    checksum: int
    amendment: Amendment
    roster: Roster


@dataclass(frozen=True, slots=True, kw_only=True)
class DefencesView:
    """What this node has found wrong with peers and their work."""

    flagged: Mapping[PeerId, Accusation]
    """The keys that the swarm takes to be faulty, which may include ours."""
    proofs: frozenset[str]
    """The digests of the merge records that are proven false."""
    audits: Mapping[str, int]
    """This node's audits by outcome."""
    refusals: Mapping[str, int]
    """How often this node has refused something, by reason."""
    why_work_is_refused: str
    """Why the last trial of unwitnessed work has failed, if it has."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PacingView:
    """How a paced run times its syncs to spare the machine's other work."""

    syncs: tuple[NextSync, ...]
    pressure: Pressure
    served: Served | None
    """The last second's requests. Without a local server, this and the latencies are None."""
    quiet: Latency | None
    syncing: Latency | None
    num_answers: int
    times_relearned: int
    """How often the latency model was reset, because the machine's behaviour had changed."""
