import math

import pytest
import torch

from p2pdiloco.rollout.sampling import Sampling, decide, gumbel, noise_key


def keys(number: int, seed: int = 0) -> list[int]:
    return [noise_key(seed, "t", position) for position in range(number)]


def frequencies(logits: list[float], sampling: Sampling, number: int = 20_000) -> torch.Tensor:
    logits_NV = torch.tensor([logits]).expand(number, -1)
    choices = decide(logits_NV, [sampling] * number, keys(number, sampling.seed))
    return torch.bincount(torch.tensor([c.token for c in choices]), minlength=len(logits)) / number


def test_noise_has_the_moments_of_gumbel() -> None:
    noise = gumbel(torch.tensor(keys(2000)), 100)
    assert noise.mean().item() == pytest.approx(0.5772, abs=0.01)
    assert noise.var().item() == pytest.approx(math.pi**2 / 6, abs=0.03)
    assert noise.isfinite().all()


def test_noise_does_not_depend_on_its_company() -> None:
    together = gumbel(torch.tensor(keys(5)), 33)
    assert torch.equal(gumbel(torch.tensor(keys(5)[3:4]), 33)[0], together[3])
    assert torch.equal(gumbel(torch.tensor(keys(5)), 9), together[:, :9])


def test_noise_is_the_same_for_ever() -> None:
    assert noise_key(1, "trajectory", 2) == -5813353962789489315
    noise = gumbel(torch.tensor([noise_key(1, "trajectory", 2)]), 3)[0]
    assert noise.tolist() == pytest.approx([-0.0893369966, 0.4733309976, 0.2915138467])


@pytest.mark.parametrize("other", [(1, "t", 5), (0, "t", 6), (0, "u", 5)])
def test_seed_trajectory_and_position_each_change_the_noise(other: tuple[int, str, int]) -> None:
    pair = gumbel(torch.tensor([noise_key(0, "t", 5), noise_key(*other)]), 1000)
    assert abs(torch.corrcoef(pair)[0, 1].item()) < 0.15


def test_tokens_follow_softmax_at_the_temperature() -> None:
    logits = [0.0, 1.0, 2.0, -1.0]
    expected = (torch.tensor(logits) / 0.7).softmax(dim=0)
    observed = frequencies(logits, Sampling(temperature=0.7))
    torch.testing.assert_close(observed, expected, atol=0.012, rtol=0)


def test_top_k_renormalizes_the_largest() -> None:
    observed = frequencies([0.0, 1.0, 2.0, -1.0], Sampling(top_k=2))
    expected = torch.tensor([0.0, *torch.tensor([1.0, 2.0]).softmax(dim=0).tolist(), 0.0])
    torch.testing.assert_close(observed, expected, atol=0.012, rtol=0)


def test_top_p_keeps_the_smallest_set_that_reaches_its_share() -> None:
    logits = torch.tensor([0.5, 0.3, 0.15, 0.05]).log().tolist()
    observed = frequencies(logits, Sampling(top_p=0.7))
    expected = torch.tensor([0.625, 0.375, 0.0, 0.0])
    torch.testing.assert_close(observed, expected, atol=0.012, rtol=0)


def test_top_p_is_a_share_of_what_top_k_leaves() -> None:
    logits = torch.tensor([0.4, 0.3, 0.2, 0.1]).log().tolist()
    assert frequencies(logits, Sampling(top_k=2, top_p=0.57), 200)[1] == 0
    assert frequencies(logits, Sampling(top_p=0.57), 200)[1] > 0


def test_temperature_zero_takes_the_largest() -> None:
    assert frequencies([0.0, 1.0, 0.9], Sampling(temperature=0.0, top_p=0.5), 50)[1] == 1


def test_log_probability_ignores_the_cuts_but_not_the_temperature() -> None:
    logits_NV = torch.tensor([[0.0, 3.0, 1.0]], dtype=torch.float64)
    [choice] = decide(logits_NV, [Sampling(temperature=0.5, top_k=1)], [0])
    expected = (logits_NV[0] / 0.5).log_softmax(dim=0)[1].item()
    assert choice.token == 1
    assert choice.logprob == pytest.approx(expected)


@pytest.mark.parametrize("temperature", [0.0, 0.3, 1.0, 4.0])
def test_choices_are_those_of_noise_on_every_token(temperature: float) -> None:
    logits_NV = 3 * torch.randn(40, 50_000, generator=torch.Generator().manual_seed(3)).double()
    best = (logits_NV + temperature * gumbel(torch.tensor(keys(40)), 50_000)).topk(2)
    choices = decide(logits_NV, [Sampling(temperature=temperature)] * 40, keys(40))
    assert [c.token for c in choices] == best.indices[:, 0].tolist()


def test_float32_gives_the_same_noise_also_where_it_is_loudest() -> None:
    keys_N = torch.tensor(keys(40))
    exact_NV = gumbel(keys_N, 50_000)
    assert exact_NV.max() > 13
    assert (gumbel(keys_N, 50_000, torch.float32) - exact_NV).abs().max() < 1e-5


@pytest.mark.parametrize(
    "wrong", [{"temperature": -1.0}, {"temperature": math.nan}, {"top_k": 0}, {"top_p": 0.0}]
)
def test_impossible_settings_are_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(ValueError, match="must be"):
        Sampling(**wrong)  # type: ignore[arg-type]
