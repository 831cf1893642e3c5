"""What a node knows of one fragment. Each fragment is an independent register."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Generic

from typing_extensions import TypeVar

from p2pdiloco.protocol.actions import CatchUp
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.lineage import Chain, Record, Weight
from p2pdiloco.protocol.wire import ContributionReady, Head

RoundT = TypeVar("RoundT", default=Any)
"""The strategy's type for a round that this node leads."""


@dataclass(slots=True)
class Offer:
    """Our contribution to a round. `report` is None until the outer gradient is ready."""

    round: RoundId
    synchronizer: PeerId
    opening: int
    preparing: bool = False
    report: ContributionReady | None = None
    parent: str = ""
    is_dense: bool = False
    upstream: PeerId | None = None
    """The round's leader, if `synchronizer` is only its aggregator."""
    held_until: float | None = None
    """When a slow learner answers, if its update is about to end."""

    @property
    def tokens(self) -> int:
        return self.report.tokens if self.report else 0


@dataclass(frozen=True, slots=True)
class PendingCatchUp:
    """A catch-up under way towards the last of `lineage`, which `source` told us of."""

    catch_up: CatchUp
    lineage: tuple[Record, ...]
    source: PeerId

    @property
    def target(self) -> int:
        snapshot = self.catch_up.snapshot
        return self.lineage[-1].version if self.lineage else (snapshot.version if snapshot else 0)

    @property
    def is_news(self) -> bool:
        """Whether it only applies the next merge."""
        return self.catch_up.snapshot is None and len(self.catch_up.records) == 1


class RevertCause(Enum):
    UNSOUND = auto()
    """The lineage is discredited, or fails its check."""
    FINAL_MODEL = auto()
    """At the run's end, the fragment is to be that of the sealed model, or else of our old one."""
    ABANDONED = auto()
    """This node is convicted, and all others have left its lineage."""
    ORDERED = auto()


@dataclass(slots=True)
class Revert:
    """A pending return to an earlier state: the merges from `version` on are to be undone."""

    version: int
    reason: str
    deadline: float | None
    """When the search ends, and the fragment stays as it is. An order of the owner has none."""
    cause: RevertCause = RevertCause.UNSOUND


@dataclass(slots=True)
class FragmentProgress(Generic[RoundT]):
    """A node's progress on one fragment. `chain` is None while it holds no state.

    The learner has made `steps` on version `installed`, and was last given the head with the digest
    `handed`. `fence` is the highest (term, attempt) seen. `asked` is the peer whose records after
    `asked_after` we have awaited since `asked_at`, and `pursuit` the catch-up under way.
    """

    index: int
    chain: Chain | None = None
    installed: int | None = None
    handed: str | None = None
    steps: int = 0
    fence: tuple[int, int] = (0, 0)
    offer: Offer | None = None
    round: RoundT | None = None
    opened_at: float = float("-inf")
    """When we last opened a round, so that a failing fragment does not starve the others."""
    reopen_at: float = float("-inf")
    """The earliest time for another round after a failed one."""
    pursuit: PendingCatchUp | None = None
    asked: PeerId | None = None
    asked_after: int = 0
    asked_at: float = 0.0
    retry_at: float = 0.0
    failures: int = 0
    distrusted: bool = False
    """Whether our state is corrupt or differs from a record's digest, and needs a snapshot."""
    damaged: int = 0
    """How often our own state was found damaged in memory."""
    mended_at: float | None = None
    """When it was last replaced after that."""
    doubted: str | None = None
    """The digest of that record. If another's state misses it too, the record is wrong."""
    disbelieved: str | None = None
    """The digest of a record that was found wrong, and is no longer followed."""
    due_since: float | None = None
    median_done: tuple[int, float] = (-1, 0.0)
    """The version on which the median learner was last seen to be done with its share, and when."""
    asks_for_time: bool = False
    """Whether a merge of this fragment would now disturb the machine's other work."""
    installed_at: float = 0.0
    loss_then: float | None = None
    """The learner's loss when it received `installed`."""
    paced: tuple[str, int] = ("", 0)
    """A cache: the digest of a head, and by how many steps it was behind schedule."""
    news_of: int = -1
    news_at: float = 0.0
    """When a heartbeat first spoke of the version `news_of`."""
    newest_seen: int = -1
    """The newest version that anybody holds, as far as we know."""
    offered_for: int = 0
    """The version for which a snapshot of `handed` was offered, even if that round failed."""
    invited_to: tuple[int, int] = (0, 0)
    """The version and opening of the last round that we were invited to."""
    invited_at: float = 0.0
    revert: Revert | None = None
    successor: Record | None = None
    """The witnessed merge that was last seen to follow our head."""
    first_try: tuple[int, float] = (-1, 0.0)
    """The version on which we last wanted a round with a second member, and since when."""
    has_skipped_install: bool = False
    """Whether the learner only counts as having `handed`; see `SkipInstall`."""

    @property
    def version(self) -> int:
        return self.chain.version if self.chain else -1

    def gains_from(self, weight: Weight) -> bool:
        """Whether it is worth asking for a lineage of this weight."""
        if self.chain is None or self.revert:
            return True
        return weight > self.chain.weight or (self.distrusted and weight == self.chain.weight)

    def gains_from_head(self, head: Head) -> bool:
        """Whether it is worth asking for the lineage that a heartbeat announces."""
        chain = self.chain
        if head.version < 0 or chain is None:
            return head.version >= 0
        if head.digest == chain.digest:
            return self.distrusted
        return self.gains_from(head.weight)

    def attempt_in(self, term: int) -> int:
        """Returns the highest attempt seen in this term."""
        return self.fence[1] if self.fence[0] == term else 0

    @property
    def busy(self) -> bool:
        """Whether the replica's state of this fragment is being changed or asked for."""
        return self.pursuit is not None or self.asked is not None
