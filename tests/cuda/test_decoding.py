"""On a card, the fused pass gives transformers' logits with less than half of the operations."""

from functools import partial
from pathlib import Path

import pytest
from costly_cases import exhaustive_but
from fused_models import FAMILIES, assert_follows_merges, fused, learner_of, policy_of

from benchmarks.harness.null_gpu.counters import num_operations
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.rollout.cache import Rows
from p2pdiloco.rollout.packed import Segment, forward

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("precision", ["bf16", "fp16", "4bit"])
@pytest.mark.parametrize("family", exhaustive_but(FAMILIES, "qwen3"))
def test_the_fused_pass_has_transformers_logits_after_each_merge(
    family: str, precision: Precision, tmp_path: Path
) -> None:
    assert_follows_merges(learner_of(family, precision, "cuda", tmp_path), precision)


def test_a_pass_in_4_bits_needs_half_of_the_operations(tmp_path: Path) -> None:
    policy = policy_of(learner_of("qwen3", "4bit", "cuda", tmp_path), "4bit")
    rows = Rows(policy)
    rows.resize(1, 64)
    num_fused, num_ordinary = (
        num_operations(partial(passing, [Segment(0, 3, [0])], rows, [0]))
        for passing in (fused(policy), partial(forward, policy))
    )
    assert num_fused <= num_ordinary / 2
