import copy

import pytest
import torch
from torch import nn

from p2pdiloco_daemon.workflows.attach.script_steps import SAMPLED_STEPS, StepTokens, tokens_in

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


def test_a_loop_that_calls_only_parts_of_the_model_is_counted_by_the_first() -> None:
    model = nn.ModuleDict({"critic": nn.Flatten(), "maker": nn.Embedding(2, 2)})
    counter = StepTokens(model)
    model["critic"](model["maker"](IDS))
    assert counter.take() == 64
    counter.stop()
    assert not any(each._forward_pre_hooks for each in model.modules())


def test_a_loop_without_steps_loses_the_hook_and_keeps_a_fair_estimate() -> None:
    model = nn.Sequential(nn.Embedding(2, 2))
    counter = StepTokens(model)
    for _ in range(30):
        model(IDS)
    counter.count_calls_as_steps()
    assert counter.take() == 64 and not model._forward_pre_hooks


def tag_of(*seeds: int) -> int:
    model = nn.Linear(3, 1)
    counter = StepTokens(model)
    for seed in seeds:
        model(torch.randn(3, 5, generator=torch.Generator().manual_seed(seed)).T)
    return counter.batches_tag


def test_only_the_same_batches_have_the_same_tag_and_a_constant_input_has_none() -> None:
    assert tag_of(1, 2, 3, 4) == tag_of(1, 2, 3, 4, 5) != tag_of(1, 2, 3, 5) != 0
    assert tag_of(1, 1, 1, 1) == 0
