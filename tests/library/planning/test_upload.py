"""What a member with a slow uplink sends."""

from p2pdiloco.planning.link_budget import DENSITY_MIN, STRIDE_MAX, Upload, UploadBudget

MBIT = 125_000
BUDGET = UploadBudget(
    num_values=135 * 10**6,
    largest_share=0.25,
    period_s=16,
    density=1 / 16,
    uplink=20 * MBIT,
    merge_density=1 / 4,
)


def upload(mbit: float, work_share: float = 0.1, slow_links_share: float = 0.1) -> Upload:
    return BUDGET.upload_for(mbit * MBIT, work_share, slow_links_share)


def test_a_slower_uplink_sends_more_sparsely_and_only_then_less_often() -> None:
    assert upload(20) == Upload(BUDGET.density)
    assert DENSITY_MIN < upload(5).density < BUDGET.density and upload(5).stride == 1
    assert upload(0.8) == Upload(DENSITY_MIN, stride=3)


def test_a_member_with_more_of_the_work_may_send_more() -> None:
    assert upload(5, work_share=0.3).density > upload(5).density


def test_the_uplink_that_a_member_is_told_to_get_is_just_enough() -> None:
    needed_mbit = upload(0.1).needed_uplink / MBIT
    assert upload(0.99 * needed_mbit).needed_uplink
    assert upload(1.01 * needed_mbit) == Upload(DENSITY_MIN, STRIDE_MAX)


def test_nobody_skips_rounds_if_much_of_the_work_is_behind_slow_uplinks() -> None:
    assert upload(0.1, work_share=0.5) == upload(0.1, slow_links_share=0.5) == Upload(DENSITY_MIN)
