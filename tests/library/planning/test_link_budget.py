"""The words in which a plan names an uplink."""

import pytest

from p2pdiloco.planning.link_budget import mbit_s_of


@pytest.mark.parametrize(
    ("bytes_per_s", "words"),
    [(2e3, "16 kbit/s"), (12e3, "0.1 Mbit/s"), (625e3, "5.0 Mbit/s"), (125e6, "1,000 Mbit/s")],
)
def test_no_uplink_is_shown_as_zero(bytes_per_s: float, words: str) -> None:
    assert mbit_s_of(bytes_per_s) == words
