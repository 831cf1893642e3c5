"""The held-out loss of a text in memory."""

import math
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from benchmarks.harness.model_measures import held_out_loss
from p2pdiloco.learn.text import ByteTokenizer, Text, split_text

SEQUENCE = 16


class Uniform(torch.nn.Module):
    """Knows nothing: ln 256 nats per token. Remembers the longest input."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.longest = 0

    def forward(self, input_ids: torch.Tensor, use_cache: bool) -> SimpleNamespace:
        self.longest = max(self.longest, input_ids.shape[1])
        return SimpleNamespace(logits=torch.zeros(*input_ids.shape, 256))


@pytest.fixture(scope="module")
def text() -> Text:
    return split_text(bytes(np.arange(60 * 4096, dtype=np.uint32) % 251), ByteTokenizer())


def test_a_model_that_knows_nothing_pays_ln_256_per_byte(text: Text) -> None:
    model = Uniform()
    assert held_out_loss(model, text, SEQUENCE) == pytest.approx(math.log(256))
    assert model.longest == SEQUENCE


def test_the_loss_is_per_byte_not_per_token(text: Text) -> None:
    coarse = replace(text, held_out_bytes=2 * text.held_out_bytes)
    assert held_out_loss(Uniform(), coarse, SEQUENCE) == pytest.approx(math.log(256) / 2)


def test_evaluation_leaves_the_training_mode_alone(text: Text) -> None:
    model = Uniform()
    held_out_loss(model, text, SEQUENCE)
    assert model.training
    held_out_loss(model.eval(), text, SEQUENCE)
    assert not model.training
