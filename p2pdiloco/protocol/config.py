"""The settings of a node's core, which do not change while it runs."""

from dataclasses import dataclass

from p2pdiloco.features import Features, features_of
from p2pdiloco.pacing.policies import TOKENS_FULL
from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.planning.batch import BatchRule
from p2pdiloco.protocol.credentials import Credential
from p2pdiloco.protocol.deck import Deck
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.lineage import CONTRIBUTORS_MAX, TOKENS_MAX
from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.protocol.wire import PROTOCOL_VERSION


@dataclass(frozen=True, kw_only=True)
class NodeConfig:
    """Settings, most of them from the run spec; see `config_from_spec`.
    `genesis_digests` identify version 0 of each fragment, and `incarnation` grows at each start."""

    run_id: str
    me: PeerId
    name: str
    incarnation: int
    genesis_digests: tuple[str, ...]
    genesis_donors: tuple[PeerId, ...]
    times: SyncTimes
    term_merges: int
    pacing: str = "fixed"
    pacing_tokens: int = TOKENS_FULL
    contributors_max: int = CONTRIBUTORS_MAX
    gossip: GossipPlan | None = None
    """Who mixes with whom, if the run gossips and so has no synchronizer."""
    mixes_below_quorum: bool = False
    """Whether learners gossip while the swarm is too small to merge."""
    blocks: bool = False
    """Whether learners block from snapshot to merge, which waits for all (synchronous DiLoCo)."""

    rolls_out: bool = False
    """Whether learners train on a share of rollouts and then wait for the merge, as in RL."""
    protocol_version: int = PROTOCOL_VERSION
    adaptive: Payloads | None = None
    """The payloads' sizes, if rounds follow the links and step times. `times` are then minimums."""
    keep_in_flight: float = 0.0
    follows_progress: bool = False
    """Whether learning-rate schedules count the run's steps instead of the learner's."""
    is_robust: bool = False
    by_invite: bool = False
    """Whether all keys of an invite are one member, whose unwitnessed work the others check."""
    has_held_out: bool = True
    """Whether there is a loss to check unwitnessed work by."""
    shares_data: bool = True
    """Whether all members have the same data. Otherwise each evaluates the model on its own."""
    owner: str = ""
    """The owner's public key, in hex."""
    deck: Deck | None = None
    """The order of the training data, if that is sharded among the members."""
    step_tokens_max: int = TOKENS_MAX
    """The most tokens that the spec allows an inner step to have."""
    wait_for: int = 0
    """The nodes that must be ready before any takes its first step."""
    end_tokens: int | None = None
    decays: bool = False
    """Whether the learning rates fall to zero at the run's end."""
    autoscales: bool = False
    """Whether batch, rates and outer step follow the plan and the number of members."""
    scales_outer_only: bool = False
    """Whether the inner rates are exempt from following the number of members."""
    batch_steps: int = 1
    """The steps into which the spec's batch is divided."""
    critical_steps: int = 0
    """The steps of its critical batch, if it has one."""
    pretrains: bool = False
    """Whether the run trains a new language model. Its rates alone are tuned for long runs."""
    wants_credit: bool = False
    credential: Credential | None = None
    """This node's credential, which a run that counts by invite needs."""
    is_observer: bool = False
    """Whether this node only follows and serves the merges."""
    machine: int = 0
    """A tag that the nodes of one machine share; with 0 a node is a machine of its own."""

    @property
    def divides_batch(self) -> bool:
        return self.autoscales and self.batch_steps > 1

    @property
    def batch_rule(self) -> BatchRule:
        return BatchRule(self.batch_steps, self.critical_steps)

    @property
    def fills_links(self) -> bool:
        return self.autoscales or (self.features.always_fills_links and not self.rolls_out)

    @property
    def keeps_appointments(self) -> bool:
        """Whether a merge that pacing has put off shortens the next period."""
        return self.times.slack_steps > 0 and not self.fills_links

    @property
    def features(self) -> Features:
        rules = self.adaptive.rules if self.adaptive else "0.3"
        return features_of(self.protocol_version, rules, self.adaptive is not None)
