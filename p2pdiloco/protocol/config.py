"""The settings of a node's core. Only the incarnation changes while it runs."""

from dataclasses import dataclass

from p2pdiloco.pacing.policies import TOKENS_FULL
from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning import scaling
from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.planning.scaling import BatchRule
from p2pdiloco.protocol.blocks import Deck
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.lineage import CONTRIBUTORS_MAX, TOKENS_MAX, Record


@dataclass(frozen=True, kw_only=True)
class NodeConfig:
    """The settings of one node.

    `strategies.settings.config_from_spec` derives most from the spec.
    """

    run_id: str
    membership_id: str
    """The id for which the members' credentials are signed."""
    me: PeerId
    name: str
    incarnation: int
    """A number that grows each time the node starts, and with the event `TwinSeen`."""
    genesis_digests: tuple[str, ...]
    """The digest of version 0 of each fragment, which holds the initial weights."""
    genesis_donors: tuple[PeerId, ...]
    """The peers that serve version 0. The first of them is the bootstrap peer."""
    times: SyncTimes
    term_merges: int
    """The number of consecutive versions of a fragment that one elected synchronizer makes."""
    pacing: str = "fixed"
    pacing_tokens: int = TOKENS_FULL
    contributors_max: int = CONTRIBUTORS_MAX
    gossip: GossipPlan | None = None
    """Who mixes with whom, if the run gossips and so has no synchronizer."""
    mixes_below_quorum: bool = False
    """Whether learners gossip while the swarm is too small to merge."""
    blocks: bool = False
    """Whether learners block until each merge, which waits for them all (synchronous DiLoCo)."""

    rolls_out: bool = False
    """Whether learners train on a share of rollouts and then wait for the merge, as in RL."""
    adaptive: Payloads | None = None
    """The payloads' sizes, if rounds adapt to links and step times. `times` then holds minimums."""
    keep_in_flight: float = 0.0
    """The share that a learner keeps of the work it does while a merge is under way."""
    follows_progress: bool = False
    """Whether learning-rate schedules count the run's steps instead of the learner's."""
    is_robust: bool = True
    """Whether contributions are signed, screened and bounded, merges are witnessed and audited, and
    all keys of an invite count as one member."""
    has_held_out: bool = True
    """Whether the run has a held-out loss, by which unwitnessed work can be checked."""
    shares_data: bool = True
    """Whether all members have the same data. Otherwise each evaluates on its own data."""
    owner: str = ""
    """The owner's public key, in hex."""
    deck: Deck | None = None
    """The order of the training data, if that is sharded among the members."""
    step_tokens_max: int = TOKENS_MAX
    """The most tokens that the spec allows an inner step to have."""
    wait_for: int = 0
    """The nodes that must be ready before any takes its first step."""
    initial_tokens: int = 0
    """The progress that version 0 has from an earlier run. The lineages count their own tokens."""
    end_tokens: int | None = None
    """The merged tokens at which the spec ends the run, or None if it has no end."""
    decays: bool = False
    """Whether the learning rates fall to zero at the run's end."""
    autoscales: bool = False
    """Whether batch, rates and outer step follow the plan and the number of members."""
    scales_outer_only: bool = False
    """Whether only the outer step grows with the number of members, and the inner rates do not."""
    has_member_rates: bool = False
    """Whether each member has a learning rate of its own; see `planning/member_rates.py`."""
    batch_steps: int = 1
    """The number of inner steps into which the spec's batch is divided."""
    critical_steps: int = 0
    """The run's critical batch size in inner steps, or 0 if it has none."""
    pretrains: bool = False
    """Whether the run trains a new language model. Only such runs have rates tuned for length."""
    wants_credit: bool = False
    """Whether this member agrees to have its name listed in the model card."""
    credential: Credential | None = None
    """This node's credential, which a robust run needs."""
    is_owner: bool = False
    """Whether this node holds the owner's key, serves version 0, and seals the final model."""
    has_learner: bool = True
    """The first value of `CoreState.has_learner`."""

    @property
    def num_fragments(self) -> int:
        return len(self.genesis_digests)

    @property
    def bootstrap_peer(self) -> PeerId | None:
        """The bootstrap peer, or None if there are no `genesis_donors`."""
        return self.genesis_donors[0] if self.genesis_donors else None

    @property
    def divides_batch(self) -> bool:
        """Whether an update may use only a part of the spec's batch."""
        return self.autoscales and self.batch_steps > 1

    @property
    def batch_rule(self) -> BatchRule:
        return BatchRule(self.batch_steps, self.critical_steps)

    @property
    def fills_links(self) -> bool:
        """Whether the plan sizes the rounds to fill the uplinks; see `planning/link_budget.py`."""
        return self.autoscales or (self.adaptive is not None and not self.rolls_out)

    @property
    def makes_up_delays(self) -> bool:
        """Whether a merge that pacing has put off shortens the next period."""
        return self.times.slack_steps > 0 and not self.fills_links

    def effective_members(self, record: Record) -> float:
        """Returns the number of equal learners that a merge is worth in this run."""
        return scaling.effective_members(record.contributors, record.groups)
