"""4-bit experts, and adapters on them, compute what peft does on plain weights."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file
from transformers import PreTrainedModel

from benchmarks.harness.families import FAMILIES
from p2pdiloco.errors import UserError
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.earlier import as_lora
from p2pdiloco.models.experts import expert_modules, stack_names
from p2pdiloco.models.frozen_base import frozen_experts
from p2pdiloco.models.presets import parameter_shapes
from p2pdiloco.models.skeleton import load_skeleton
from p2pdiloco.spec import AdapterSpec
from p2pdiloco_daemon.system.libraries import quiet_libraries

MIXTURES = ["qwen3_moe", "gpt_oss", "granitemoehybrid"]


@pytest.fixture(autouse=True)
def uncompiled() -> Iterator[None]:
    with torch.compiler.set_stance("force_eager"):
        quiet_libraries()
        yield


def first_layer_results(model: PreTrainedModel) -> dict[str, torch.Tensor]:
    """The output and gradients of adapted experts, of which the second gets no token."""
    name, random = next(iter(expert_modules(model))), torch.Generator().manual_seed(0)
    add_adapter(model, AdapterSpec(rank=3), seed=0)
    layer = model.get_submodule(name)
    trained = {name: each for name, each in layer.named_parameters() if each.requires_grad}
    for each in trained.values():
        each.data.normal_(std=0.03, generator=random)
    hidden = torch.randn(3, 64, generator=random, requires_grad=True)
    weights = torch.rand(3, 2, generator=random, requires_grad=True)
    output = layer(hidden, torch.tensor([[3, 0], [2, 3], [0, 3]]), weights)
    output.backward(torch.randn(3, 64, generator=random))
    sources = trained | {"hidden": hidden, "weights": weights}
    return {"output": output} | {name: each.grad for name, each in sources.items()}


@pytest.mark.slow
@pytest.mark.parametrize("kind", MIXTURES)
@pytest.mark.parametrize(("precision", "per_block"), [("float32", 1), ("4bit", 1), ("4bit", 3)])
def test_outputs_and_gradients_are_those_of_peft(
    kind: str, precision: str, per_block: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frozen_experts, "UNPACKED_VALUES", per_block * 64 * 128)
    plain, random = FAMILIES[kind].model(), torch.Generator().manual_seed(1)
    for experts in expert_modules(plain).values():
        for each in experts.parameters():  # values that NF4 holds exactly
            each.data = torch.randint(-1, 2, each.shape, generator=random) / 16
    plain.save_pretrained(tmp_path)
    plain.set_experts_implementation("eager")
    ours = load_checkpoint(str(tmp_path), precision)
    sizes = [sum(m.get_parameter(n).nbytes for n in stack_names(plain)) for m in (plain, ours)]
    assert sizes[0] == sizes[1] * (8 if precision == "4bit" else 1)
    torch.testing.assert_close(first_layer_results(ours), first_layer_results(plain))
    assert parameter_shapes(ours) == parameter_shapes(plain)


def test_a_new_adapter_has_one_rank_which_peft_and_a_later_run_keep(tmp_path: Path) -> None:
    def mixture() -> PreTrainedModel:  # deep enough for peft to shorten the names
        return FAMILIES["qwen3_moe"].model(num_hidden_layers=6, mlp_only_layers=[0])

    adapter = add_adapter(model := mixture(), AdapterSpec(rank=3), 0)
    assert {each.r["default"] for each in model.modules() if hasattr(each, "r")} == {3}
    adapter.save_pretrained(tmp_path)
    PeftModel.from_pretrained(loaded := mixture(), tmp_path, is_trainable=True)
    add_adapter(later := mixture(), as_lora(tmp_path), 0)
    assert parameter_shapes(model) == parameter_shapes(loaded) == parameter_shapes(later)


def test_experts_that_come_packed_one_by_one_are_refused_by_name(tmp_path: Path) -> None:
    from bitsandbytes.functional import quantize_4bit

    model = FAMILIES["qwen3_moe"].model()
    model.config.quantization_config = {"quant_method": "bitsandbytes", "load_in_4bit": True}
    model.save_pretrained(tmp_path)
    path = tmp_path / "model.safetensors"
    tensors = {n: t.clone() for n, t in load_file(path).items()}
    for name in [each for each in tensors if each.endswith("proj.weight")]:
        tensors[name], state = quantize_4bit(tensors[name], quant_type="nf4")
        tensors |= {f"{name}.{key}": t.clone() for key, t in state.as_dict(packed=True).items()}
    save_file(tensors, path, {"format": "pt"})
    with pytest.raises(UserError, match="experts are 4-bit bitsandbytes layers"):
        load_skeleton(str(tmp_path), print)
