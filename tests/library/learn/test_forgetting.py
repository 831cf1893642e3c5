"""The warning of forgetting needs a large rise that most of the general chats share."""

import math

import pytest

from p2pdiloco.learn.paired_losses import ExampleLoss, forgetting_of

BEFORE = [ExampleLoss(0.3 * n) for n in range(20)]


def risen_by(rises: list[float]) -> list[ExampleLoss]:
    return [ExampleLoss(each.loss + rise) for each, rise in zip(BEFORE, rises, strict=True)]


@pytest.mark.parametrize(
    ("rises", "is_clear"),
    [([3.0, 9.0] * 10, True), ([1.5] * 20, False), ([-4.0] * 20, False), ([50] + [0] * 19, False)],
    ids=["labels", "a change of style", "a fall", "one chat"],
)
def test_only_a_large_and_common_rise_is_clear(rises: list[float], is_clear: bool) -> None:
    forgetting = forgetting_of(BEFORE, risen_by(rises))
    assert forgetting.after - forgetting.before == pytest.approx(sum(rises) / 20)
    assert (forgetting.num_chats, forgetting.is_clear) == (20, is_clear)


@pytest.mark.parametrize("after", [[], BEFORE[1:], risen_by([math.nan] * 20)])
def test_missing_or_infinite_losses_are_not_compared(after: list[ExampleLoss]) -> None:
    assert forgetting_of(BEFORE, after) is None
