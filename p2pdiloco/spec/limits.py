"""The tables [limits], [security] and [end] of the run spec."""

from typing import Self

from pydantic import Field, model_validator

from p2pdiloco.spec.section import Section


class LimitsSpec(Section):
    """Bounds that all nodes of a run must share."""

    max_contributors: int = Field(default=64, ge=1, le=64)
    """Contributions that one merge admits; they are listed in its record, whose size is bounded.
    With sync.adaptive, more members than this are merged in two stages."""
    max_step_tokens: int | None = Field(default=None, ge=1, le=1 << 24)
    """The most tokens that count for one step of an attached script. This limits the weight that a
    member can claim. The default is inner.batch_size times data.sequence_length."""


class SecuritySpec(Section):
    """The run's defences; see docs/explanation/security.md."""

    robust: bool = True
    """Contributions are bounded and screened, merges are witnessed and audited, and what one member
    has merged alone is checked. A member is an invite, however many keys it has. All this needs a
    synchronizer, so the default is false for the strategies `gossip` and `factored`."""


class EndSpec(Section):
    """The end of the run. Without either key it trains until `p2pdiloco finish`."""

    tokens: int | None = Field(default=None, ge=1, lt=1 << 62)
    """Merged tokens of all members together. In the task vision an image counts as one token."""
    epochs: float | None = Field(default=None, gt=0, le=1e6)
    """The same in multiples of the run's training data, or of all members' own data."""

    @model_validator(mode="after")
    def _at_most_one(self) -> Self:
        if self.tokens and self.epochs:
            raise ValueError("set either tokens or epochs, not both")
        return self
