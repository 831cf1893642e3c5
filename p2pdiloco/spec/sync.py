"""The table [sync] of the run spec."""

from typing import Literal, Self

from pydantic import Field, ValidationInfo, model_validator

from p2pdiloco.protocol.wire import FRAGMENTS_MAX
from p2pdiloco.spec.section import CodecName, MergeRuleName, Section

WAIT_FOR_MAX = 64
"""The largest value of `wait_for`. A node counts ready members by the heartbeats that they send to
it, and those become rare in a larger swarm."""

MIX2_WAIT_SHARE = 0.02
"""The default of `mix2_wait_share`."""

MIX2_WAIT_SHARE_MIN = 0.001
"""The smallest `mix2_wait_share` above 0. With less, thousands of rounds would pass without a Mix2,
much as with 0."""


class SyncSpec(Section):
    """The timing and method of merges (Decoupled DiLoCo; the symbols are the paper's)."""

    strategy: Literal["quorum", "gossip", "factored", "diloco"] = "quorum"
    """`quorum`: the members take turns to merge; `gossip`: each averages with partners; `factored`:
    gossip in which partners also wait for each other at times; `diloco`: the baseline, in which all
    wait for every merge, and which needs num_fragments = 1."""
    adaptive: bool = False
    """Whether H, tau, the grace window and the density follow the links and step times. inner_steps
    and overlap_steps are then minimums. RL adapts only the density, and diloco nothing."""
    inner_steps: int = Field(default=12, ge=1, le=1_000_000)
    """H: inner steps of the median learner between two merges of the same fragment."""
    num_fragments: int = Field(default=6, ge=1, le=FRAGMENTS_MAX)
    """P: the number of fragments, which are merged in turn."""
    overlap_steps: int = Field(default=2, ge=1)
    """tau: inner steps behind which one merge may hide; also the most rounds in flight."""
    quorum: int = Field(default=1, ge=1)
    """K: contributions needed to close a round, or for factored a Mix2."""
    wait_for: int = Field(default=0, ge=0, le=WAIT_FOR_MAX)
    """The machines that must be ready before any takes its first step."""
    grace_factor: float = Field(default=0.8, gt=0, lt=1)
    """gamma: the part of the measured slack that a round may wait for more than the quorum."""
    merge: MergeRuleName = "rda"
    """`rda`: average radius and direction apart; `mean`: plain average (embeddings always);
    `normalized`: like `mean`, but a token counts the same on a slow machine;
    `senders`: average each coordinate over those who sent it, for the codec `sparse`."""
    wire: CodecName = "int8"
    """The codec of outer gradients."""
    density: float = Field(default=1 / 32, ge=1 / 256, le=1 / 4)
    """For the codec `sparse`: the share of the values that a contribution carries. With adaptive,
    it follows the uplink, but in RL never falls below this."""
    error_decay: float = Field(default=0.95, ge=0, le=1)
    """For the codec `sparse`: the share of the unsent rest that enters the next contribution."""
    error_lookahead: float = Field(default=0.0, ge=0, le=1)
    """For quorum with the codec `sparse`: the share of that rest which stays in the learner's
    weights."""
    keep_in_flight: float = Field(default=0.0, ge=0, le=1)
    """For quorum: the share that a learner keeps of what it learns while a merge is under way."""
    term_merges: int = Field(default=4, ge=1, le=10_000)
    """Merges after which the synchronizers rotate."""
    mix: Literal["GlobalM1", "GlobalM1LocalM2", "pairwise", "hypercube", "exponential", "ring"] = (
        "hypercube"
    )
    """For gossip and factored: a node's partners in a round. `hypercube`: one, in rotation;
    `exponential`: two, in rotation; `ring`: always the same two; `pairwise`: one, at random;
    `GlobalM1`: all, in groups of up to 16; `GlobalM1LocalM2`: the same, plus a Mix2 within a
    group."""
    gossip_below_quorum: bool = False
    """For quorum: whether learners gossip while they are fewer than the quorum."""
    mix_group: int = Field(default=2, ge=2, le=64)
    """For GlobalM1LocalM2: members of a group, drawn anew in each round."""
    mix2_tensors: Literal["all", "ends"] = "all"
    """The tensors that a Mix2 covers. `ends` are the embedding, the head and the two shallowest
    layers."""
    mix2_wait_share: float = Field(default=MIX2_WAIT_SHARE, ge=0, le=1)
    """With adaptive: the planned wait for Mix2, the blocking mix of factored and GlobalM1LocalM2,
    as a share of the training time. With 0 no round has one."""
    mix_wire: CodecName = "int8"
    """For gossip and factored: the codec of parameters, or of their change since the last mix."""
    pacing: Literal[
        "fixed", "tokens", "load", "pressure-gate", "workload-aware", "calibrated", "random"
    ] = "fixed"
    """The policy that puts a merge off while a machine answers requests; see
    docs/internals/pacing.md. `fixed` never does."""
    pacing_tokens: int = Field(default=1_000_000, ge=1)
    """For pacing `tokens`: tokens after which a learner stops asking to defer the merge."""
    slack_steps: int = Field(default=0, ge=0)
    """The most inner steps by which pacing may put a merge off. It grows with an adaptive period. A
    paced run that leaves it out gets inner_steps - 1."""

    @property
    def gossips(self) -> bool:
        """Whether each node holds a state of its own, and there is no synchronizer."""
        return self.strategy in ("gossip", "factored")

    @property
    def names_mix2(self) -> bool:
        """Whether the strategy or the topology makes learners wait for outer gradients (Mix2)."""
        return self.strategy == "factored" or (self.gossips and self.mix == "GlobalM1LocalM2")

    @property
    def tunes_mix2(self) -> bool:
        """Whether `mix2_wait_share` differs from its default."""
        return self.mix2_wait_share != MIX2_WAIT_SHARE

    @property
    def is_sparse(self) -> bool:
        """Whether contributions have a density, and their senders keep an error buffer."""
        return self.wire == "sparse"

    @model_validator(mode="after")
    def _strategy_fits(self, info: ValidationInfo) -> Self:
        has_several_fragments = self.num_fragments != 1 and self.is_final(info, "num_fragments")
        if self.strategy == "diloco" and has_several_fragments:
            raise ValueError(
                f"num_fragments must be 1 for diloco, which merges the whole model at once, "
                f"got {self.num_fragments}"
            )
        if self.strategy == "factored" and self.mix == "GlobalM1LocalM2":
            raise ValueError(
                "mix must name one mix for factored, which does the second mix with its quorum; "
                'got GlobalM1LocalM2, which names two; set mix = "GlobalM1"'
            )
        if self.strategy != "quorum" and self.pacing != "fixed":
            raise ValueError(
                f"pacing must be fixed for {self.strategy}, got {self.pacing}; remove the key, or "
                'set strategy = "quorum"'
            )
        return self

    @model_validator(mode="after")
    def _wait_share_fits(self) -> Self:
        if 0 < self.mix2_wait_share < MIX2_WAIT_SHARE_MIN:
            raise ValueError(
                f"mix2_wait_share must be 0 or at least {MIX2_WAIT_SHARE_MIN}, "
                f"got {self.mix2_wait_share:g}"
            )
        if self.tunes_mix2 and not self.names_mix2:
            raise ValueError(
                f"mix2_wait_share has no effect with the strategy {self.strategy}, which has no "
                'Mix2; set strategy = "factored", or remove the key'
            )
        return self

    @model_validator(mode="after")
    def _periods_fit(self, info: ValidationInfo) -> Self:
        def is_final(key: str) -> bool:
            return self.is_final(info, "inner_steps", key)

        if self.pacing != "fixed" and self.inner_steps == 1 and self.is_final(info, "inner_steps"):
            raise ValueError(
                f"pacing {self.pacing} puts a merge off within its period, so inner_steps must be "
                "at least 2, got 1"
            )
        if self.slack_steps >= self.inner_steps and is_final("slack_steps"):
            raise ValueError(
                f"slack_steps must be smaller than inner_steps = {self.inner_steps}, "
                f"got {self.slack_steps}"
            )
        has_wrong_slack = (self.pacing == "fixed") != (self.slack_steps == 0)
        if has_wrong_slack and self.is_final(info, "slack_steps"):
            expected = "0" if self.pacing == "fixed" else "above 0"
            raise ValueError(
                f"slack_steps must be {expected} for pacing {self.pacing}, got {self.slack_steps}"
            )
        if self.num_fragments > self.inner_steps and is_final("num_fragments"):
            raise ValueError(
                f"num_fragments must be at most inner_steps = {self.inner_steps} (one fragment is "
                f"launched every inner_steps/num_fragments steps), got {self.num_fragments}"
            )
        if self.overlap_steps >= self.inner_steps and is_final("overlap_steps"):
            raise ValueError(
                f"overlap_steps must be smaller than inner_steps = {self.inner_steps}, "
                f"got {self.overlap_steps}"
            )
        return self
