"""What a node says of the shares that its learner was done with."""

from dataclasses import replace

from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.training.learner.messages import ShareProcessed
from p2pdiloco_daemon.training.learner.supervision.report import ShareReport


def test_before_the_first_share_nothing_is_known() -> None:
    assert ShareReport().status() == view.Learning()


def test_shares_add_up_and_the_last_one_is_shown() -> None:
    report = ShareReport()
    report.take(ShareProcessed(0, 16, 12, 0, 0.25, 1e-3, -0.1))
    report.take(ShareProcessed(1, 16, 4, 12, 0.5, 2e-3, -0.2))
    assert replace(report.status(), curves={}, answer_tokens=None, cut_share=None) == view.Learning(
        step=1, reward=0.5, drift=2e-3, episodes=32, learnt_from=16, dropped=12
    )
    assert report.rewards.points() == ((0, 0.25), (1, 0.5))


def test_a_share_that_nothing_was_learnt_from_has_no_drift() -> None:
    report = ShareReport()
    report.take(ShareProcessed(3, 16, 0, 16, 0.5, 0.0, 0.0))
    assert report.status().drift is None


def test_a_share_whose_episodes_have_all_failed_has_no_reward() -> None:
    report = ShareReport()
    report.take(ShareProcessed(0, 16, 12, 0, -3.0, 0.0, 0.0, num_failed=2))
    report.take(ShareProcessed(1, 16, 0, 0, 0.0, 0.0, 0.0, num_failed=16))
    assert (report.status().failed, report.status().reward) == (18, None)
    assert list(report.rewards.points()) == [(0, -3.0)]


def test_the_shares_of_a_step_count_by_their_episodes_with_a_reward() -> None:
    report = ShareReport(names=["exact", "rare", "never"])
    large = ShareProcessed(4, 14, 0, 0, 1.0, 0.0, 0.0, 2, 3, 120, 3, 3, "0.5 None None")
    small = ShareProcessed(4, 4, 0, 0, 0.0, 0.0, 0.0, 0, 1, 8, 1, 0, "1.5 7.0")
    assert report.take(large, small) == {
        "reward/training": 0.75,
        "rewards/exact": 0.75,
        "rewards/rare": 7.0,
        "completions/tokens": 8.0,
        "completions/cut": 0.25,
        "groups/without_variance": 0.75,
    }
    assert report.status().curves["rewards/rare"] == ((4, 7.0),)
    assert report.steps_unlearnt == 1
    report.take(replace(small, step=5, num_learnt_from=4))
    assert report.steps_unlearnt == 0
