"""The blocks and the analysis of the benchmark of merges that yield."""

from benchmarks.pacing.yielding import BLOCK_S, blocks_of, report
from benchmarks.pacing.yielding_arms import ARMS, NO_MERGES, NOT_YIELDING, YIELDING


def test_the_arms_share_each_load_and_come_in_every_order() -> None:
    blocks = blocks_of(1, 6, BLOCK_S)
    rounds = [blocks[first : first + len(ARMS)] for first in range(0, len(blocks), len(ARMS))]
    assert all(len({block.load for block in each}) == 1 for each in rounds)
    assert len({tuple(block.arm for block in each) for each in rounds}) == 6
    assert blocks_of(1, 2, BLOCK_S) == blocks[:6]


def test_the_report_counts_failures_and_leaves_out_an_unfinished_round() -> None:
    answers = {NO_MERGES: [0.01, 0.01], NOT_YIELDING: [0.03, None], YIELDING: [0.01, 0.03]}
    merges = {"opened_at": [0, 16], "merges_s": [4], "paused_s": 1}
    blocks = [{"arm": arm, "token_s": answers[arm], **merges} for arm in (*ARMS, *ARMS, YIELDING)]
    text = report({"target_s": 0.02, "blocks": blocks})
    assert "| not yielding | 100.0 | 100.0 (100.0 to 100.0) |" in text
    assert "saves 50.0 (50.0 to 50.0)" in text
    assert "| yielding | 2 | 2 | 16.0 | 4.0 | 1.0 |" in text
