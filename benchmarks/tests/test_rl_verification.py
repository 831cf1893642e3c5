"""The benchmark of tolerant verification: its chosen tokens, and how it counts bans."""

from rollout_builders import small_model

from benchmarks.rl import verification
from benchmarks.rl.verification import Dialogue, Replayed, figures, report
from p2pdiloco.rollout.sampling import Sampling


def test_every_twentieth_token_is_chosen_and_no_other() -> None:
    model, one, sampling = small_model(), Dialogue("0", [1, 2, 3], []), Sampling(seed=3)
    verification.extend_with_chosen_tokens(verification.engine_of(model), [one], sampling, stop=-1)
    tokens = verification.replayed(model, one, sampling)
    assert [n for n, token in enumerate(tokens, 1) if token.gap] == list(range(20, 121, 20))


def test_a_cheat_that_outlasts_twenty_turns_is_late_also_if_never_banned() -> None:
    turns = [*[0.0] * 2, 4.0, *[0.0] * 20, 4.0, *[0.0] * 20]
    found = figures([Replayed(gap * (n == 0), 0.0) for gap in turns for n in range(8)])
    assert found["turns_until_bans"] == [3, 21]
    text = report({"bf16": {"a": found}, "4-bit": {"a": figures([Replayed(0.0, 0.0)] * 8)}}, 1.0)
    assert "| 2 | 12, 21 | 1 of 3 |" in text
