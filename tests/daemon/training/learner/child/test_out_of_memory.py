"""Only a real lack of memory makes the next learner smaller."""

import pytest

from p2pdiloco.errors import TooLittleMemoryError, UserError
from p2pdiloco_daemon.training.learner.child.process import lacks_memory


@pytest.mark.parametrize(
    ("error", "cause", "expected"),
    [
        (MemoryError(), None, True),
        (TooLittleMemoryError("one sequence does not fit"), None, True),
        (UserError("the model cannot be loaded"), RuntimeError("can't allocate memory"), True),
        (UserError("the model cannot be loaded"), RuntimeError("a tensor is missing"), False),
        (UserError("'out of memory.txt' is missing"), None, False),
    ],
)
def test_our_own_errors_count_by_their_type_and_cause(
    error: Exception, cause: Exception | None, expected: bool
) -> None:
    error.__cause__ = cause
    assert lacks_memory(error) is expected
