"""A learner whose layers cannot be compiled says why, and takes the same steps without."""

from collections.abc import Callable
from typing import NoReturn

import pytest
import torch

from p2pdiloco.learn.compiled import CompiledLayers


class Layers(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList([torch.nn.Linear(3, 3), torch.nn.Linear(3, 3)])

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            values = layer(values)
        return values


@pytest.mark.slow
def test_a_failing_compiler_is_tried_once_and_named(monkeypatch: pytest.MonkeyPatch) -> None:
    tries, real = [], torch.compile

    def failing(graph: object, _inputs: object) -> NoReturn:
        tries.append(graph)
        raise OSError("no C++ compiler")

    def compile_with_it(forward: Callable[..., object], **_options: object) -> object:
        return real(forward, backend=failing)

    monkeypatch.setattr(torch, "compile", compile_with_it)
    model, values = Layers(), torch.ones(2, 3)
    expected = model(values)
    compiled = CompiledLayers(model, "cpu")
    with torch.no_grad():
        model(values)
    assert not tries
    assert torch.equal(model(values), expected) and torch.equal(model(values), expected)
    assert (len(tries), compiled.problem) == (1, "no C++ compiler")


def test_a_device_without_a_compiler_is_named() -> None:
    assert "mps" in str(CompiledLayers(Layers(), "mps").problem)
