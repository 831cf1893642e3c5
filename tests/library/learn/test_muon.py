"""The batched Muon makes the steps of torch's."""

import pytest
import torch

from p2pdiloco.learn import muon

SHAPES = [(8, 8), (8, 24), (24, 8), (8, 24), (8, 24), (1, 8)]


def moves(make: type[torch.optim.Optimizer]) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(0)
    starts = [torch.randn(shape, generator=generator) for shape in SHAPES]
    matrices = [torch.nn.Parameter(start.clone()) for start in starts]
    optimizer = make(matrices, 0.02, 0.1, muon.MOMENTUM)
    for _ in range(5):
        for index, matrix in enumerate(matrices):
            matrix.grad = torch.randn(matrix.shape, generator=generator) * 10.0**-index
        optimizer.step()
    assert set(optimizer.state[matrices[0]]) == {muon.STATE_KEY}
    return [matrix.detach() - start for matrix, start in zip(matrices, starts, strict=True)]


@pytest.mark.parametrize("has_bf16", [False, True])
@pytest.mark.parametrize("batch_values", [1, 400, 10_000])
def test_it_differs_from_torch_by_the_rounding_of_bf16(
    batch_values: int, has_bf16: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(muon, "_BATCH_VALUES_MAX", batch_values)
    monkeypatch.setattr(muon, "_BF16_VALUES_MIN", 0)
    monkeypatch.setattr(muon, "has_native_bf16", lambda _: has_bf16)
    for ours, theirs in zip(moves(muon.Muon), moves(torch.optim.Muon), strict=True):
        assert (ours - theirs).norm() < (0.06 if has_bf16 else 0.03) * theirs.norm()


def test_a_missing_or_zero_gradient_moves_nothing() -> None:
    unused, flat = (torch.nn.Parameter(torch.ones(4, 4)) for _ in range(2))
    flat.grad = torch.zeros(4, 4)
    muon.Muon([unused, flat], 0.02, 0.0, 0.9).step()
    assert (unused == 1).all() and (flat == 1).all()
