"""Weights that are written after a script's last step are told from those that it has trained."""

from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from p2pdiloco_daemon.workflows.attach.weight_changes import LastWeights


def network() -> nn.Sequential:
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))


def load_checkpoint(model: nn.Sequential) -> None:
    model.load_state_dict(network().state_dict())


def load_one_bias(model: nn.Sequential) -> None:
    model.load_state_dict({"2.bias": torch.ones(1)}, strict=False)


def copy_a_close_average_in(model: nn.Sequential) -> None:
    for parameter in model.parameters():
        parameter.data.copy_(parameter.data * 1.0001)


def assign_checkpoint(model: nn.Sequential) -> None:
    model.load_state_dict(network().state_dict(), assign=True)


def point_at_a_vector(model: nn.Sequential) -> None:
    vector_to_parameters(parameters_to_vector(network().parameters()), model.parameters())


@pytest.mark.parametrize(
    "write",
    [load_checkpoint, load_one_bias, copy_a_close_average_in, assign_checkpoint, point_at_a_vector],
)
def test_a_write_is_noticed_until_the_next_step(write: Callable[[nn.Sequential], None]) -> None:
    model = network()
    last = LastWeights(model)
    write(model)
    assert last.have_changed()
    last.note()
    assert not last.have_changed()


def test_evaluating_and_saving_change_nothing() -> None:
    model = network()
    last = LastWeights(model)
    model(torch.randn(8, 4)).sum().backward()
    model.eval().cpu().state_dict()
    assert not last.have_changed()
