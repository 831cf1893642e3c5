"""What the nodes of a run do, as it follows from the versions in its signed spec.

A run keeps the behaviour of the release that signed it, so that old and new nodes train together.
Only this module compares versions; all other code asks for a feature by name.
"""

from dataclasses import dataclass
from functools import cache
from typing import Literal, TypeAlias, get_args

Rules: TypeAlias = Literal["0.3", "0.4", "0.5", "0.6"]
"""The release whose rounds a run keeps, oldest first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Features:
    deals_data: bool
    """Members shard the data, so that an epoch shows each example once."""
    merges_zeros: bool
    """An outer gradient may be zero."""
    counts_worker_memory: bool
    """A node is admitted only if its rollout worker fits as well."""
    saves_bandwidth: bool
    """Nodes measure their uplinks, and send less on slow ones."""
    counts_planned_steps: bool
    """The steps of any period that a plan may choose count, however slow the others are."""

    announces_refusals: bool
    """Heartbeats say that unwitnessed work was refused, and its maker then tries the refuser's."""
    witnesses_lapse: bool
    """The signature of a revoked or expired member witnesses nothing."""
    zero_keeps_norm_limit: bool
    """In RL, a merge without advantage does not lower the limit on the next one's norm."""
    merges_when_resting: bool
    """Every synchronizer opens a round for learners that rest."""
    follows_trl: bool
    """In RL, scripts, formats and the warm-up are read as by TRL, and the rate is scaled."""

    plans_rl: bool
    """The rounds of RL may follow the links."""
    fits_payloads: bool
    """Dense periods fit the uplinks, and a slow merge does not raise the density."""
    tree_broadcast: bool
    """A large merge goes down a binomial tree, and a joiner fetches version 0 unannounced."""
    spaces_launches: bool
    """Rounds that fill the links are spread over nearly the whole period."""
    ends_sparse: bool
    """Where the rates have decayed, only the shortest runs end with a dense merge."""

    vouches_for_siblings: bool
    """An unwitnessed merge may show the witnesses of another merge of the same parent."""
    speeds_may_rise: bool
    """The bound on unwitnessed work rises after ten minutes, and the owner's node has none."""
    measures_passes: bool
    """The footprint has the costs of passes, and counts experts that are quantized."""
    balances_on_request: bool
    """A pretrained mixture has a balancing loss only if its config asks for the routers' logits."""
    outlasts_outages: bool
    """Nobody merges alone while the only other member is silent for a few seconds."""
    allows_for_scores: bool
    """Nobody merges alone while the only other member evaluates, and the bootstrap peer's checks of
    unwitnessed work keep to the budget of the learner that evaluates for it."""
    has_one_rank: bool
    """An adapter has its rank on fused experts too, where peft doubles it for some families."""
    always_fills_links: bool
    """Paced runs and scripts get the plan of all others, and the slack grows with the period."""
    exports_best: bool
    """An earlier model with a clearly lower held-out loss is exported in place of the final one."""
    seeds_tasks: bool
    """In RL, tasks and sampling noise follow from the seed, and not from the run id."""

    knows_prompt_defaults: bool
    """In RL, tools are listed after the template's default system message, and not in its place.
    That message is not searched for a date."""
    streams_merges: bool
    """Contributions are pulled as they are reported, good uplinks lead most rounds, and a merge is
    passed down a tree while it arrives. The plan fills the uplinks and relays of that tree."""
    keeps_fast_pace: bool
    """No round is lengthened for a slow learner or uplink, and late work is weighted by its age."""
    scales_outer_only: bool
    """With an outer EMA, the outer step alone follows the number of members."""
    has_partner_mix2: bool
    """In adaptive rounds of `factored`, a sparse Mix2 averages a node with its partners of Mix1,
    instead of merging a few values of every member's outer gradient."""


@cache
def features_of(protocol: int = 1, rules: Rules = "0.3", plans_rounds: bool = False) -> Features:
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
        fits_payloads=plans_rounds and since("0.4"),
        tree_broadcast=plans_rounds and since("0.4"),
        spaces_launches=plans_rounds and since("0.4"),
        ends_sparse=plans_rounds and since("0.4"),
        vouches_for_siblings=protocol >= 9,
        speeds_may_rise=protocol >= 9,
        measures_passes=protocol >= 9,
        balances_on_request=protocol >= 9,
        outlasts_outages=protocol >= 9,
        allows_for_scores=protocol >= 9,
        has_one_rank=since("0.5"),
        always_fills_links=plans_rounds and since("0.5"),
        exports_best=since("0.5") or protocol >= 9,
        seeds_tasks=since("0.5"),
        knows_prompt_defaults=protocol >= 10,
        streams_merges=plans_rounds and since("0.6"),
        keeps_fast_pace=plans_rounds and since("0.6"),
        scales_outer_only=plans_rounds and since("0.6"),
        has_partner_mix2=since("0.6"),
    )
