"""A script hears once of each thing that it changes and the run does not merge."""

import pytest
import torch
from torch import nn

from p2pdiloco.models.attached import MatchedState, describe
from p2pdiloco.spec import ModelSpec, RunSpec
from p2pdiloco_daemon.workflows.attach.weight_changes import REPEATS_MAX, Unmerged

SPEC = RunSpec(name="run", model=ModelSpec(module="run.safetensors"))


class Script:
    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model = model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))
        model.teacher = nn.Linear(4, 4).requires_grad_(False)
        model.register_buffer("counts", torch.zeros(3, dtype=torch.int64))
        model.register_buffer("cache", torch.zeros(3), persistent=False)
        self.state, self.said = MatchedState(model, SPEC, describe(model)[0]), []
        self.unmerged = Unmerged(model, self.state, self.said.append)
        self.optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def train(self) -> list[str]:
        for _ in range(2):
            self.model(torch.randn(8, 4)).square().mean().backward()
            self.optimizer.step()
            self.unmerged.check_optimizer(self.optimizer, [self.state])
            self.unmerged.scan(at_once=True)
        return self.said


def new_head(script: Script) -> None:
    script.model[2] = nn.Linear(4, 4)
    script.optimizer = torch.optim.SGD(script.model.parameters())


CHANGES = {
    "2.weight, 2.bias: not in the model as it was attached": new_head,
    "scale: not in the model": lambda s: s.model.register_buffer("scale", torch.ones(1)),
    "teacher.bias: frozen in the run": lambda s: s.model.teacher.bias.requires_grad_(True),
    "teacher.weight: changed by this script": lambda s: s.model.teacher.weight.data.mul_(0.9),
    "counts: changed by this script": lambda s: s.model.counts.add_(1),
    "outside the attached model (shapes [7])": lambda s: s.optimizer.add_param_group(
        {"params": [torch.zeros(7, requires_grad=True)]}
    ),
}


@pytest.mark.parametrize("words", CHANGES)
def test_each_change_is_named_once(words: str) -> None:
    script = Script()
    assert script.train() == []
    CHANGES[words](script)
    (line,) = script.train()
    assert words in line


def test_freezing_caches_and_other_attached_models_are_no_news() -> None:
    script, other = Script(), Script()
    script.model[0].requires_grad_(False)
    script.model.cache += 1
    script.unmerged.check_optimizer(other.optimizer, [script.state, other.state])
    assert script.train() == []


def test_an_optimizer_for_each_input_does_not_flood_the_terminal() -> None:
    script, inputs = Script(), [torch.zeros(2, requires_grad=True) for _ in range(10)]
    for each in inputs:
        script.unmerged.check_optimizer(torch.optim.SGD([each]), [script.state])
    assert len(script.said) == REPEATS_MAX
