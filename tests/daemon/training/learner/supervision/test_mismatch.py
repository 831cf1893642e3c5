"""A node warns when the workers' probabilities are far from its learner's."""

import pytest

from p2pdiloco_daemon.training.learner.messages import ShareProcessed
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport


@pytest.mark.parametrize(("mismatch", "num_warnings"), [(0.002, 0), (0.3, 1)])
def test_more_than_rounding_is_warned_of_once(
    mismatch: float, num_warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    report = LearnerReport()
    for step in range(3):
        report.take(ShareProcessed(step, 4, 4, 0, 0.5, 1.0, 0.0, mismatch=mismatch), 0.0)
    assert caplog.text.count("probabilities that the workers report differ") == num_warnings
