"""The error rates of disputes over the owner's code, on fewer draws."""

from random import Random

import pytest

from benchmarks.rl.disputes import CODES, cheats, honest


@pytest.mark.parametrize("code", [name for name in CODES if "in 25" in name or "of 25" in name])
def test_code_that_wavers_now_and_then_hides_no_cheat_and_convicts_nobody_else(code: str) -> None:
    rng = Random(0)
    assert honest(CODES[code], 20_000, rng) == {"shunned": 0, "aside": 0}
    assert cheats(CODES[code], 1.0, 20, rng)["missed"] == 0
