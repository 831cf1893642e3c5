"""The features of a run, which follow from the versions in its signed spec.

Old and new nodes can train together, because a run keeps whatever its members must agree on: the
bytes on the wire, the arithmetic of a merge, which records are valid, and what its spec means.
Other code asks for a feature by name, instead of comparing versions.

A decision that each node makes for itself needs no feature, and improves in old runs too. An
estimate of memory may not rise, however, because an upgrade must not lock a member out.
"""

from dataclasses import dataclass
from functools import cache
from typing import Literal, TypeAlias, get_args

Rules: TypeAlias = Literal["0.3", "0.4", "0.5", "0.6", "0.7"]
"""The values of `sync.rules`, oldest first. Each names the release whose rules a run keeps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Features:
    """The behaviours that differ between releases. A field is true if it applies to the run."""

    deals_data: bool
    """Members shard the data, so that an epoch shows each example once."""
    merges_zeros: bool
    """An outer gradient may be zero."""
    counts_worker_memory: bool
    """A node is admitted only if its rollout worker fits as well."""
    saves_bandwidth: bool
    """Nodes measure their uplinks, and send less on slow ones."""
    counts_planned_steps: bool
    """A learner's steps count up to the longest period that a plan may choose, however slow the
    other learners are."""

    announces_refusals: bool
    """Heartbeats announce that a node has refused unwitnessed work. The member that did the work
    then puts the refusing node's lineage on trial."""
    witnesses_lapse: bool
    """The signature of a revoked or expired member no longer counts as a witness."""
    zero_keeps_norm_limit: bool
    """In RL, a merge without any advantage does not lower the norm limit of the next merge."""
    merges_when_resting: bool
    """Every synchronizer opens a round for learners that rest."""
    follows_trl: bool
    """In RL, scripts, formats and the warm-up mean what they do in TRL, and the learning rate is
    scaled."""

    plans_rl: bool
    """The rounds of RL may adapt to the measured links."""
    tree_broadcast: bool
    """A large merge goes down a binomial tree, and a joiner fetches version 0 unannounced."""
    spaces_launches: bool
    """Rounds that fill the links are spread over nearly the whole period. Under the rules of 0.3,
    that would delay the end of a run, and so cut its evaluation short before a deadline."""

    vouches_for_siblings: bool
    """An unwitnessed merge may show the witnesses of another merge of the same parent."""
    speeds_may_rise: bool
    """The bound on unwitnessed work rises after ten minutes, and does not apply to the owner's
    node."""
    measures_passes: bool
    """The footprint lists the memory costs of passes, and counts quantized experts."""
    balances_on_request: bool
    """A pretrained mixture of experts has a balancing loss only if its config asks for the routers'
    logits."""
    allows_for_scores: bool
    """Nobody merges alone while the only other member evaluates. The bootstrap peer's trials of
    unwitnessed work also keep to the time budget of the learner that evaluates for it."""
    has_one_rank: bool
    """An adapter keeps its rank on fused experts, where peft would double it for some families."""
    always_fills_links: bool
    """Paced runs and scripts get the same plan as other runs, and their slack grows with the
    period."""
    autoscales_with_slack: bool
    """A run may autoscale even if it can put off its merges (`sync.slack_steps`)."""
    exports_best: bool
    """An earlier model with a clearly lower held-out loss is exported in place of the final one."""
    seeds_tasks: bool
    """In RL, tasks and sampling noise follow from the seed, and not from the run id."""

    knows_prompt_defaults: bool
    """In RL, tools are listed after the template's default system message instead of replacing it.
    That message is not searched for a date."""
    reads_contacts: bool
    """Every release that can join reads the contacts in an invite."""
    streams_merges: bool
    """Contributions are pulled as they are reported, good uplinks lead most rounds, and a merge is
    passed down a tree while it arrives. The plan fills the uplinks and relays of that tree."""
    keeps_fast_pace: bool
    """No round is lengthened for a slow learner or uplink, and late work is weighted by its age."""
    scales_outer_only: bool
    """With an outer EMA, only the outer step is scaled with the number of members."""
    has_partner_mix2: bool
    """In adaptive rounds of `factored`, a sparse Mix2 averages a node with its partners of Mix1,
    instead of merging a few values of every member's outer gradient."""

    budgets_cpu: bool
    """The period allows for the processor time of merges."""
    counts_group_members: bool
    """A two-stage merge is scaled by the members of its groups, and not by the number of groups."""
    skips_lost_vectors: bool
    """A round of gossip ends without a vector that was lost, and the partner may still mix."""
    counts_partners_exactly: bool
    """Gossip's plan and memory estimate count the partners that its topology really has."""
    uses_blake3: bool
    """The digests of states are made with BLAKE3."""
    sends_grids: bool
    """Sparse contributions and merges of a high density have the form of `compress/grid.py`."""
    keeps_roster: bool
    """Members with their own data announce its size, and are waited for while they are absent."""


@cache
def features_of(protocol: int = 1, rules: Rules = "0.3", plans_rounds: bool = False) -> Features:
    """Returns the features of a run with this protocol version and this value of `sync.rules`.

    `plans_rounds` says whether the run's rounds adapt to the links; see `spec/rounds.py`.
    """

    def since(release: Rules) -> bool:
        return get_args(Rules).index(rules) >= get_args(Rules).index(release)

    return Features(
        deals_data=protocol >= 6,
        merges_zeros=protocol >= 6,
        counts_worker_memory=protocol >= 6,
        saves_bandwidth=plans_rounds and protocol >= 6,
        counts_planned_steps=plans_rounds and protocol >= 6,
        announces_refusals=protocol >= 8,
        witnesses_lapse=protocol >= 8,
        zero_keeps_norm_limit=protocol >= 8,
        merges_when_resting=protocol >= 8,
        follows_trl=since("0.4") or protocol == 8,  # 0.4.0 goes by the protocol alone
        plans_rl=since("0.4"),
        tree_broadcast=plans_rounds and since("0.4"),
        spaces_launches=plans_rounds and since("0.4"),
        vouches_for_siblings=protocol >= 9,
        speeds_may_rise=protocol >= 9,
        measures_passes=protocol >= 9,
        balances_on_request=protocol >= 9,
        allows_for_scores=protocol >= 9,
        has_one_rank=since("0.5"),
        always_fills_links=plans_rounds and since("0.5"),
        autoscales_with_slack=plans_rounds and since("0.5"),
        exports_best=since("0.5") or protocol >= 9,
        seeds_tasks=since("0.5"),
        knows_prompt_defaults=protocol >= 10,
        reads_contacts=protocol >= 11,
        streams_merges=plans_rounds and since("0.6"),
        keeps_fast_pace=plans_rounds and since("0.6"),
        scales_outer_only=plans_rounds and since("0.6"),
        has_partner_mix2=since("0.6"),
        budgets_cpu=plans_rounds and since("0.7"),
        counts_group_members=plans_rounds and since("0.7"),
        skips_lost_vectors=since("0.7"),
        counts_partners_exactly=since("0.7"),
        uses_blake3=since("0.7"),
        sends_grids=since("0.7"),
        keeps_roster=since("0.7"),
    )
