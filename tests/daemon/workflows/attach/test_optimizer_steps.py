"""Which steps of optimizers end a step of the script. Capitals mark those that do."""

import pytest
import torch
from torch import nn

from p2pdiloco_daemon.workflows.attach.script_steps import STAND_IN_STEPS, OptimizerSteps

PARAMETERS = {"a": [0, 1], "b": [0, 1], "d": [0], "e": [0], "g": [1], "h": [1]}
CASES = {
    "one": ("a", "AAA"),
    "a second phase": ("a", "AAbBBB"),
    "and back again": ("a", "AbBBaAA"),
    "none given": ("", "aAAA"),
    "none given for a GAN": ("", "dgdGdG"),
    "a critic": ("dg", "dddddGdddddG"),
    "both of a GAN replaced": ("dg", "dGeheHeH"),
    "one replaced by two": ("a", "AdgdGdG"),
    "an inner optimizer": ("a", "bAbAbA"),
    "only the critic goes on": ("dg", "G" + "d" * (STAND_IN_STEPS - 1) + "DDGdG"),
}


@pytest.mark.parametrize("case", CASES)
def test_a_step_ends_with_the_last_optimizer_of_an_iteration(case: str) -> None:
    given, expected = CASES[case]
    tensors = [nn.Parameter(torch.zeros(1)) for _ in range(2)]
    made = {key: torch.optim.SGD([tensors[i] for i in each]) for key, each in PARAMETERS.items()}
    steps = OptimizerSteps(tensors, [made[key] for key in given])
    marked = [key.upper() if steps.ends_step(made[key]) else key for key in expected.lower()]
    assert "".join(marked) == expected


def test_an_optimizer_becomes_the_models_with_a_group_of_its_parameters() -> None:
    ours, other = (nn.Parameter(torch.zeros(1)) for _ in range(2))
    steps, optimizer = OptimizerSteps([ours], []), torch.optim.SGD([other])
    assert not steps.is_own(optimizer)
    optimizer.add_param_group({"params": [ours]})
    assert steps.is_own(optimizer)
