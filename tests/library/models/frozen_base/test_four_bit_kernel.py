"""A device whose 4-bit product is wrong still trains rightly, and its learner says so."""

import math
from pathlib import Path

import bitsandbytes
import pytest
import torch
from exact_steps import adapted, chats, loop_of, transformers_loss
from tiny_checkpoint import tiny_model

from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.frozen_base.four_bit import kernel_warning
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.models.presets import trained_parameters

RIGHT = bitsandbytes.matmul_4bit


def spoil(monkeypatch: pytest.MonkeyPatch, tokens: range, factor: float) -> None:
    """Multiplies the products of so many tokens by `factor`."""

    def faulty(inputs: torch.Tensor, *others: object, **options: object) -> torch.Tensor:
        outputs = RIGHT(inputs, *others, **options)
        return outputs * factor if inputs[..., 0].numel() in tokens else outputs

    monkeypatch.setattr(bitsandbytes, "matmul_4bit", faulty)


@pytest.mark.parametrize(
    ("tokens", "factor", "is_noticed"),
    [
        (range(1, 2), 0.9, True),
        (range(2, 17), math.nan, True),
        (range(65, 513), 0.9, True),
        (range(513, 9000), 0.9, True),
        (range(9000), 1.01, False),
    ],
    ids=["one token", "few tokens", "a short chat", "many tokens", "rounding"],
)
def test_a_fault_is_noticed_after_loading(
    tokens: range, factor: float, is_noticed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tiny_model(num_hidden_layers=1).save_pretrained(tmp_path)
    spoil(monkeypatch, tokens, factor)
    load_checkpoint(str(tmp_path), "4bit")
    assert bool(kernel_warning()) == is_noticed


def test_a_fault_with_only_the_largest_matrices_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def faulty(*arguments: object, **options: object) -> torch.Tensor:
        outputs = RIGHT(*arguments, **options)
        return -outputs if outputs.shape[-1] == 512 else outputs

    tiny_model(num_hidden_layers=1, intermediate_size=512).save_pretrained(tmp_path)
    monkeypatch.setattr(bitsandbytes, "matmul_4bit", faulty)
    load_checkpoint(str(tmp_path), "4bit")
    assert kernel_warning()


def test_a_device_without_room_for_a_long_pass_still_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cramped(inputs: torch.Tensor, *others: object, **options: object) -> torch.Tensor:
        if len(inputs) > 100:
            raise torch.OutOfMemoryError("out of memory")
        return RIGHT(inputs, *others, **options)

    tiny_model(num_hidden_layers=1).save_pretrained(tmp_path)
    monkeypatch.setattr(bitsandbytes, "matmul_4bit", cramped)
    assert load_checkpoint(str(tmp_path), "4bit").is_loaded_in_4bit and not kernel_warning()


def test_a_gradient_is_right_despite_a_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    examples = chats(20, [12, 30])
    base = tiny_model(attention_bias=True)
    torch.nn.init.normal_(base.model.layers[0].self_attn.v_proj.bias)
    base.save_pretrained(tmp_path)
    spoil(monkeypatch, range(513), 0.5)
    model = adapted(load_checkpoint(str(tmp_path), "4bit"))
    assert loop_of(model, examples, Fit("4bit", 2)).remarks == {kernel_warning()}

    def gradient() -> torch.Tensor:
        trained = list(trained_parameters(model).values())
        parts = torch.autograd.grad(transformers_loss(model, examples), trained)
        return torch.cat([each.flatten() for each in parts])

    found = gradient()
    monkeypatch.setattr(bitsandbytes, "matmul_4bit", RIGHT)
    expected = gradient()
    # The replacement rounds the matrix to bf16 in both passes, and bitsandbytes only in one.
    assert torch.dist(found, expected) < 0.01 * expected.norm()
