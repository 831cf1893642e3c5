"""Sample answers keep to their time, but a slow model still shows how it begins."""

import pytest

from p2pdiloco.planning.evaluation import affordable_tokens


@pytest.mark.parametrize(("token_s", "num_tokens"), [(0, 160), (0.01, 160), (0.125, 24), (9, 16)])
def test_a_slower_model_writes_less(token_s: float, num_tokens: int) -> None:
    assert affordable_tokens(160, 3.0, token_s) == num_tokens


def test_no_answer_gets_more_room_than_its_task_wants() -> None:
    assert affordable_tokens(3, 3.0, token_s=9) == 3
