"""Weights that change outside the steps of an optimizer are noticed, and usual loops are not."""

import copy
import io

import torch
from torch import nn

from p2pdiloco_daemon.workflows.attach.weight_changes import PASSES_MIN, StrayChanges


class Script:
    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model, self.said = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1)), []
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        calls = (lambda: self.said.append("updates"), lambda: self.said.append("jump"))
        self.strays = StrayChanges(self.model.parameters(), *calls)

    def backward(self) -> None:
        self.model(torch.randn(8, 4)).square().mean().backward()

    def step(self, passes: int = 1) -> None:
        self.optimizer.zero_grad()
        for _ in range(passes):
            self.backward()
        self.optimizer.step()
        self.strays.note_weights()
        self.strays.note_step()


def test_updates_by_hand_are_noticed_also_after_steps() -> None:
    script = Script()
    script.step()
    for _ in range(3 * PASSES_MIN):
        script.model.zero_grad()
        script.backward()
        for parameter in script.model.parameters():
            parameter.data.add_(parameter.grad, alpha=-0.01)
    assert script.said == ["updates"]


def test_a_checkpoint_that_is_loaded_later_is_noticed() -> None:
    script = Script()
    script.step()
    script.model.load_state_dict(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1)).state_dict())
    script.step()
    assert script.said == ["jump"]


def test_accumulation_and_an_average_that_is_swapped_in_and_out_are_not() -> None:
    script = Script()
    average = copy.deepcopy(script.model.state_dict())
    for _ in range(2):
        script.step(passes=3 * PASSES_MIN)
        trained = copy.deepcopy(script.model.state_dict())
        script.model.load_state_dict(average)
        script.model.load_state_dict(trained)
    assert script.said == []


def test_a_pickled_model_holds_nothing_of_it() -> None:
    torch.save(Script().model, saved := io.BytesIO())
    assert b"p2pdiloco" not in saved.getvalue()
