"""What a node knows about one fragment.

Each fragment is versioned and merged independently. Its `FragmentProgress`, called a *register*,
holds our chain of merge records and the version that the learner has. It also holds whatever is
under way for the fragment: our `Offer` to a round, a `PendingCatchUp`, or a `Revert`.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from p2pdiloco.protocol.actions import CatchUp
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Chain, Record, Weight
from p2pdiloco.protocol.wire import ContributionReady, Head


@dataclass(slots=True)
class Offer:
    """Our contribution to a round. `report` is None until the outer gradient is ready."""

    round: RoundId
    synchronizer: PeerId
    opening: int
    preparing: bool = False
    """Whether the shell has been asked to prepare the contribution."""
    report: ContributionReady | None = None
    parent: str = ""
    """The digest of the record on which the round builds."""
    is_dense: bool = False
    upstream: PeerId | None = None
    """The round's real synchronizer, if `synchronizer` is only the aggregator of our group."""
    held_until: float | None = None
    """When a slow learner will answer, if the answer is held back until its update ends."""

    @property
    def tokens(self) -> int:
        return self.report.tokens if self.report else 0


@dataclass(frozen=True, slots=True)
class PendingCatchUp:
    """A catch-up that is under way.

    It leads to the last record of `lineage`, as `source` sent it.
    """

    action: CatchUp
    lineage: tuple[Record, ...]
    source: PeerId
    common_version: int | None = None
    """The newest version of `lineage` that we already had when the catch-up began."""

    @property
    def target(self) -> int:
        """The version at which the catch-up ends."""
        if self.lineage:
            return self.lineage[-1].version
        snapshot = self.action.snapshot
        return snapshot.version if snapshot else 0

    @property
    def is_news(self) -> bool:
        """Whether the catch-up only applies the next merge, as it does in normal operation."""
        return self.action.snapshot is None and len(self.action.records) == 1

    def is_progress(self, version: int) -> bool:
        """Returns whether reaching this version does more than go back to where a fork began."""
        common = self.common_version
        return common is None or version > common or version == self.target


class RevertCause(Enum):
    """Why a fragment is being reverted."""

    UNSOUND = auto()
    """The lineage is discredited, or fails its check."""
    USURPED = auto()
    """A lagging member refuses the merges that it lacks, as flagged members made most of them."""
    FINAL_MODEL = auto()
    """The run has ended, and the fragment must become part of the sealed model or our old one."""
    ABANDONED = auto()
    """This node is proven faulty, and all other nodes have left its lineage."""
    ORDERED = auto()
    """The owner has ordered a rollback."""


@dataclass(slots=True)
class Revert:
    """A pending return to an earlier state: the merges from `version` on are to be undone."""

    version: int
    reason: str
    deadline: float | None
    """When the search for an earlier state is given up. The owner's rollback has no deadline."""
    cause: RevertCause = RevertCause.UNSOUND


@dataclass(slots=True)
class FragmentProgress[RoundT = Any]:
    """A node's progress on one fragment. The node's state has one in `registers` for each."""

    index: int
    chain: Chain | None = None
    """The records of our lineage, or None while we hold no state of the fragment."""
    installed: int | None = None
    """The version that the learner holds."""
    handed_digest: str | None = None
    """The digest of the head that was last sent to the learner."""
    steps: int = 0
    """The inner steps that the learner has taken on version `installed`."""
    fence: tuple[int, int] = (0, 0)
    """The highest (term, attempt) that we have seen. We decline any round with a lower one."""
    offer: Offer | None = None
    """Our contribution to the newest round that has asked for one."""
    round: RoundT | None = None
    """The round that this node leads, as synchronizer or as aggregator."""
    opened_at: float = float("-inf")
    """When we last opened a round, so that a failing fragment does not starve the others."""
    reopen_at: float = float("-inf")
    """The earliest time for another round after a failed one."""
    catch_up: PendingCatchUp | None = None
    """The catch-up that is under way."""
    asked: PeerId | None = None
    """The peer whose records after version `asked_after` we have awaited since `asked_at`."""
    asked_after: int = 0
    asked_at: float = 0.0
    retry_at: float = 0.0
    """The earliest time for another catch-up after a failed one."""
    failures: int = 0
    """The number of consecutive catch-ups that have failed."""
    is_corrupt: bool = False
    """Whether our state is corrupt or differs from a record's digest, and needs a snapshot."""
    damaged: int = 0
    """How often our own state was found damaged in memory."""
    mended_at: float | None = None
    """When a corrupt state was last replaced."""
    doubted: str | None = None
    """The digest of a record whose merge did not lead from our state to the state that it names.

    We suspect our own state first. If a reloaded state fails in the same way, the record is wrong.
    """
    disbelieved: str | None = None
    """The digest of a record that was found wrong, and is no longer followed."""
    due_since: float | None = None
    """Since when the fragment has been due without being merged."""
    shares_done: tuple[int, float] = (-1, 0.0)
    """In RL: the last version on which we began to wait for slow learners, and when."""
    shares_late: tuple[int, float] = (-1, 0.0)
    """In RL: the last version whose rollouts we divided by known speeds, and when they are due."""
    asks_for_time: bool = False
    """Whether a merge of this fragment would now disturb the machine's other work."""
    handed_at: float = 0.0
    installed_at: float = 0.0
    """These two say when the learner was last sent a version, and when it last received one."""
    loss_then: float | None = None
    """The learner's loss when it received `installed`."""
    paced: tuple[str, int] = ("", 0)
    """A cache for `pace.offset`: the digest of a head, and the offset that follows from it."""
    news_of: int = -1
    news_at: float = 0.0
    """When a heartbeat first announced the version `news_of`."""
    newest_seen: int = -1
    """The newest version that anybody holds, as far as we know."""
    offered_for: int = 0
    """The version for which the learner's values were offered, even if that round failed."""
    invited_to: tuple[int, int] = (0, 0)
    """The version and opening of the last round that we were invited to."""
    invited_at: float = 0.0
    revert: Revert | None = None
    successor: Record | None = None
    """The witnessed merge that was last seen to follow our head."""
    first_try: tuple[int, float] = (-1, 0.0)
    """The last version on which we wanted a round with a second member, and when we first did."""
    has_skipped_install: bool = False
    """Whether the learner is only treated as if it held `handed_digest`; see `SkipInstall`."""

    @property
    def version(self) -> int:
        """The version of our state, or -1 if we hold none."""
        return self.chain.version if self.chain else -1

    @property
    def local_steps(self) -> int:
        """The learner's steps on our current version, or 0 if it holds another version."""
        return self.steps if self.installed == self.version else 0

    def gains_from(self, weight: Weight) -> bool:
        """Returns whether it is worth asking for a lineage of this weight."""
        if self.chain is None or self.revert:
            return True
        return weight > self.chain.weight or (self.is_corrupt and weight == self.chain.weight)

    def gains_from_head(self, head: Head) -> bool:
        """Returns whether it is worth asking for the lineage that a heartbeat announces."""
        chain = self.chain
        if head.version < 0 or chain is None:
            return head.version >= 0
        if head.digest == chain.digest:
            return self.is_corrupt
        return self.gains_from(head.weight)

    def attempt_in(self, term: int) -> int:
        return self.fence[1] if self.fence[0] == term else 0

    @property
    def busy(self) -> bool:
        """Whether a catch-up, or a request for records, is under way."""
        return self.catch_up is not None or self.asked is not None
