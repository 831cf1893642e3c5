"""A script's model is known by its tensors, whatever wraps it, and refused by their names."""

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from p2pdiloco.errors import UserError
from p2pdiloco.models import attached
from p2pdiloco.models.attached import (
    MatchedState,
    ModuleState,
    describe,
    read_module_file,
    require_own_parameters,
    write_module_file,
)
from p2pdiloco.spec import ModelSpec, RunSpec

SPEC = RunSpec(name="run", model=ModelSpec(module="run.safetensors"))


class Model(nn.Module):
    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embed = nn.Embedding(10, 4)
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.module = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 10, bias=False)
        self.head.weight = self.embed.weight
        self.register_buffer("mask", torch.full((2,), -torch.inf))
        self.register_buffer("cache", torch.zeros(3), persistent=False)


def test_each_tensor_has_one_role_and_a_tied_one_counts_once() -> None:
    layout, _ = describe(Model())
    assert layout.names("trained") == ["embed.weight", "module.weight", "module.bias"]
    assert layout.names("buffer") == ["module.running_mean", "module.running_var"]
    assert layout.names("fixed") == [
        "base.weight",
        "base.bias",
        "mask",
        "module.num_batches_tracked",
    ]
    assert layout.aliases == {"head.weight": "embed.weight"}


def test_wrappers_do_not_change_the_names() -> None:
    model = Model()
    model.base = checkpoint_wrapper(model.base)
    model.module = torch.compile(model.module, backend="eager")
    assert (
        describe(nn.DataParallel(torch.compile(model, backend="eager")))[0] == describe(Model())[0]
    )


def test_a_buffer_that_its_module_replaces_is_still_found() -> None:
    model = Model()
    state = ModuleState(model)
    model.module.running_mean = torch.ones(4)
    assert state["module.running_mean"] is model.module.running_mean


def untie(model: Model) -> None:
    model.head.weight = nn.Parameter(torch.zeros(10, 4))


def tie(model: Model) -> None:
    model.module.bias = model.module.weight


MISTAKES: dict[str, Callable[[Model], object]] = {
    r"base.weight: the run has the shape \(4, 4\), the model \(5, 4\)": (
        lambda model: setattr(model, "base", nn.Linear(4, 5).requires_grad_(False))
    ),
    "module.weight: the run has it, but the model does not": lambda model: delattr(model, "module"),
    "more.weight: the model has it": lambda model: setattr(model, "more", nn.Linear(1, 1)),
    "base.weight: the run keeps it frozen": lambda model: model.requires_grad_(True),
    "head.weight: the run ties it to embed.weight": untie,
    "module.bias: the model ties it to module.weight": tie,
}


@pytest.mark.parametrize("message", MISTAKES)
def test_another_model_is_refused_by_the_name_of_a_tensor(message: str) -> None:
    layout, model = describe(Model())[0], Model()
    MISTAKES[message](model)
    with pytest.raises(UserError, match=message):
        MatchedState(model, SPEC, layout)


def test_a_member_may_freeze_what_the_run_trains() -> None:
    model = Model().requires_grad_(False)
    state = MatchedState(model, SPEC, describe(Model())[0])
    assert state.fixed == describe(Model())[0].names("fixed") and "base.bias" in state.fixed


def test_small_fixed_tensors_come_from_the_owners_file(tmp_path: Path) -> None:
    owners, model = Model(seed=1), Model(seed=2)
    write_module_file(tmp_path / "run.safetensors", *describe(owners))
    layout, values = read_module_file(tmp_path / "run.safetensors")
    MatchedState(model, SPEC, layout).set_fixed({n: values[n] for n in layout.names("fixed")})
    assert torch.equal(model.base.weight, owners.base.weight)


def test_a_large_frozen_tensor_must_be_the_same_up_to_bf16(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attached, "CARRIED_BYTES_MAX", 40)
    layout, values = describe(Model(seed=1))
    assert "base.weight" not in values and "base.bias" in values
    MatchedState(Model(seed=1).bfloat16(), SPEC, layout)
    with pytest.raises(UserError, match=r"base\.weight: it is frozen, and has other values"):
        MatchedState(Model(seed=2), SPEC, layout)


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (nn.LazyLinear(3), "weight has no shape yet"),
        (nn.Linear(2, 2, device="meta"), "weight is on the meta device"),
        (nn.Linear(2, 2, dtype=torch.complex64), "weight is complex"),
        (nn.ReLU(), "no parameter that requires a gradient"),
    ],
)
def test_a_model_that_cannot_be_merged_is_refused(model: nn.Module, message: str) -> None:
    with pytest.raises(UserError, match=message):
        describe(model)


def test_an_optimizer_of_master_weights_is_refused() -> None:
    model = Model()
    masters = torch.optim.SGD([each.detach().clone() for each in model.parameters()])
    with pytest.raises(UserError, match="steps none of the model's parameters"):
        require_own_parameters(model, [masters])


@pytest.mark.parametrize("content", [b"", b"text", b"\2\0\0\0\0\0\0\0{}"])
def test_a_file_of_something_else_is_refused(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "run.safetensors").write_bytes(content)
    with pytest.raises(UserError, match=r"model\.module: .* cannot be read"):
        read_module_file(tmp_path / "run.safetensors")
