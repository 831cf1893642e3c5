"""A fragment passes through buffers of any size, or none, and arrives exactly."""

import pytest
import torch

from p2pdiloco.models import fragment_tensors

SHAPES = [(3, 4), (), (25,), (2, 1), (10,)]


@pytest.mark.parametrize("share", [0.0, 0.5])
@pytest.mark.parametrize("room", [0, 4, 10, 1000])
def test_values_arrive_exactly_with_any_room(
    monkeypatch: pytest.MonkeyPatch, room: int, share: float
) -> None:
    def buffers(size: int, _device: torch.device) -> tuple[torch.Tensor | None, ...]:
        assert size <= fragment_tensors.STAGE_VALUES_MAX
        return (torch.empty(size), torch.empty(size)) if room else (None, None)

    monkeypatch.setattr(fragment_tensors, "STAGE_VALUES_MAX", room or 10)
    monkeypatch.setattr(fragment_tensors, "_buffers", buffers)
    generator = torch.Generator().manual_seed(0)
    tensors = [torch.randn(shape, generator=generator) for shape in SHAPES]
    values, out = torch.randn(50, generator=generator), torch.empty(50)
    expected = share * torch.cat([each.flatten() for each in tensors]) + values
    if not share:
        tensors[0].fill_(torch.nan)
    fragment_tensors.upload(tensors, values, share)
    fragment_tensors.download(tensors, out)
    assert torch.equal(torch.cat([each.flatten() for each in tensors]), expected)
    assert torch.equal(out, expected)
