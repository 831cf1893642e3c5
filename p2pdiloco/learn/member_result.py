"""A member's scores on its own data before and after a run, and whether that data was learnt."""

import zlib
from collections.abc import Iterable
from typing import Annotated

from pydantic import BaseModel, Field

from p2pdiloco.planning.evaluation import RESULT_EXAMPLES_MIN
from p2pdiloco.protocol.wire import Head

LOSS_FALL_MIN = 0.05
"""Data counts as hardly learnt if its loss has fallen by less than this share."""
ACCURACY_RATIO_MIN = 0.5
"""Data also counts as hardly learnt if its accuracy is below this share of another member's. The
loss can miss that, because it falls by more than half once the model has learnt the form of the
answers from other members."""


class Scores(BaseModel, frozen=True):
    """A model's loss in nats, and its accuracy if the task has one."""

    loss: Annotated[float, Field(ge=0, le=1e6)]
    accuracy: Annotated[float, Field(ge=0, le=1)] | None = None


class Rise(BaseModel, frozen=True):
    """A final loss that is clearly above the member's lowest, on the same held-out examples."""

    lowest: Annotated[float, Field(ge=0, le=1e6)]
    final: Annotated[float, Field(ge=0, le=1e6)]
    num_examples: Annotated[int, Field(ge=0, lt=2**32)]
    run_share: Annotated[float, Field(ge=0, le=1)]
    """The share of the run that was done at the lowest loss."""


class MemberResult(BaseModel, frozen=True):
    """Two models' scores on the same examples. It holds no text, since the owner may be sent it."""

    model: Annotated[int, Field(ge=0, lt=2**32)]
    """The `model_tag` of the final model."""
    before: Scores | None = None
    after: Scores
    num_examples: Annotated[int, Field(ge=0, lt=2**32)]
    is_held_out: bool = True
    is_from_base: bool = True
    """False if `before` is of the model that the member found when it joined."""
    rise: Rise | None = None

    @property
    def can_judge(self) -> bool:
        return self.is_held_out and self.num_examples >= RESULT_EXAMPLES_MIN


def model_tag(heads: Iterable[Head]) -> int:
    """Returns a checksum of a final model. A run that is extended or rolled back has several."""
    return zlib.crc32(" ".join(head.digest for head in heads).encode())


def why_hardly_learnt(result: MemberResult, others: Iterable[MemberResult]) -> str | None:
    """Returns the sign that the member's data was hardly learnt, or None if there is none."""
    before = result.before
    if before and result.after.loss > before.loss:
        return "its loss has risen"
    if before and result.is_from_base and result.after.loss > (1 - LOSS_FALL_MIN) * before.loss:
        return f"its loss has fallen by less than {LOSS_FALL_MIN:.0%}"
    accuracy = result.after.accuracy if result.num_examples >= RESULT_EXAMPLES_MIN else None
    best = max((each.after.accuracy or 0.0 for each in others if each.can_judge), default=0.0)
    if accuracy is not None and accuracy < ACCURACY_RATIO_MIN * best:
        return f"the model gets {accuracy:.0%} of it right, and {best:.0%} of another member's"
    return None
