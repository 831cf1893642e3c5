import copy

import pytest
import torch
from torch import nn

from p2pdiloco_daemon.attach.step_tokens import SAMPLED_STEPS, StepTokens, tokens_in

IDS, IMAGES = torch.zeros(4, 16, dtype=torch.int64), torch.zeros(5, 3, 8, 8)


@pytest.mark.parametrize(
    ("inputs", "tokens"),
    [
        ((IDS,), 64),
        ((IMAGES, IDS), 5),
        ((IMAGES.to(torch.uint8),), 5),
        ({"labels": torch.zeros(4), "input_ids": IDS}, 64),
        (({"labels": IDS, "pixel_values": IMAGES},), 5),
        ((torch.tensor(1.0), "text", None), 0),
    ],
)
def test_ids_count_one_by_one_and_anything_else_by_rows(inputs: object, tokens: int) -> None:
    assert tokens_in(inputs) == tokens


def test_accumulated_batches_add_up_but_evaluations_and_copies_do_not() -> None:
    model = nn.Embedding(2, 2)
    counter, average = StepTokens(model), copy.deepcopy(model)
    for each in (model, model, average):
        each(IDS)
    with torch.no_grad():
        model(IDS)
    assert counter.take() == 128


@pytest.mark.filterwarnings("ignore:.torch.jit.trace")
def test_tracing_the_model_counts_nothing() -> None:
    model = nn.Embedding(2, 2)
    counter = StepTokens(model)
    torch.jit.trace(model, IDS, check_trace=False)
    model(IDS)
    assert repr(counter.take()) == "64"


def test_the_estimate_outlasts_the_hook() -> None:
    model = nn.Embedding(2, 2)
    counter = StepTokens(model)
    for _ in range(SAMPLED_STEPS + 2):
        model(IDS)
        assert counter.take() == 64 and not counter.is_unknown
    assert not model._forward_pre_hooks


def test_reports_replace_the_estimate() -> None:
    model = nn.Embedding(2, 2)
    counter = StepTokens(model)
    model(IDS)
    counter.report(7)
    counter.report(3)
    assert counter.take() == 10


def test_a_model_that_is_never_called_counts_one_token_and_says_so_once() -> None:
    counter, told = StepTokens(nn.Identity()), 0
    for _ in range(2 * SAMPLED_STEPS):
        assert counter.take() == 1
        told += counter.is_unknown
    assert told == 1
