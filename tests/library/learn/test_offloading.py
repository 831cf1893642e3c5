"""Offloaded passes share one buffer, which is pinned as far as the system allows."""

from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from tiny_checkpoint import tiny_model
from transformers import PreTrainedModel

from p2pdiloco.learn import offloading
from p2pdiloco.learn.offloading import Offloading

BLOCK_BYTES = 1001
"""An odd size, so that blocks end within values."""


@dataclass
class Host:
    """Counts the blocks that are allocated, and pins only `num_pinned_max` of them."""

    num_pinned_max: int = 1000
    num_refusals: int = 0
    is_pinned: list[bool] = field(default_factory=list)


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host()
    empty = torch.empty

    def allocate(*shape: Any, pin_memory: bool = False, **options: Any) -> torch.Tensor:
        if pin_memory and sum(host.is_pinned) == host.num_pinned_max:
            host.num_refusals += 1
            raise RuntimeError("CUDA error: out of memory")
        if shape == (BLOCK_BYTES,):
            host.is_pinned.append(pin_memory)
        return empty(*shape, **options)

    monkeypatch.setattr(offloading, "BLOCK_BYTES", BLOCK_BYTES)
    monkeypatch.setattr(torch, "empty", allocate)
    return host


def gradient_of(model: PreTrainedModel, num_tokens: int) -> list[float]:
    model.zero_grad()
    tokens = torch.arange(num_tokens)[None]
    model.train()(tokens, labels=tokens, use_cache=False).loss.backward()
    return model.get_input_embeddings().weight.grad.flatten().tolist()


def test_passes_reuse_the_buffer_and_keep_the_gradient_s_bits(host: Host) -> None:
    model = tiny_model()
    expected = {length: gradient_of(model, length) for length in (5, 20, 11)}
    remarks: list[str] = []
    offloader = Offloading(True, remarks.append)
    offloader.enable(model)
    for length in (5, 20, 11, 20):
        offloader.begin_pass(is_offloaded=True)
        assert gradient_of(model, length) == expected[length]
    largest_bytes = 20 * 4 * model.config.hidden_size * model.config.num_hidden_layers
    assert host.is_pinned == [True] * (largest_bytes // BLOCK_BYTES + 1) and not remarks


def test_a_resident_pass_takes_no_ram(host: Host) -> None:
    model = tiny_model()
    offloader = Offloading(True, pytest.fail)
    offloader.enable(model)
    offloader.begin_pass(is_offloaded=False)
    gradient_of(model, 20)
    assert host.is_pinned == []


def test_what_cannot_be_pinned_is_kept_in_ordinary_memory_and_told(host: Host) -> None:
    host.num_pinned_max = 2
    model = tiny_model()
    expected = gradient_of(model, 20)
    remarks: list[str] = []
    offloader = Offloading(True, remarks.append)
    offloader.enable(model)
    offloader.begin_pass(is_offloaded=True)
    assert gradient_of(model, 20) == expected
    assert host.is_pinned[:4] == [True, True, False, False] and host.num_refusals == 1
    [remark] = remarks
    assert "could be pinned" in remark and "CUDA error: out of memory" in remark
