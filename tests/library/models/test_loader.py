"""Every model is made by `load_model`, and has the hub's kernels off."""

import ast
import weakref
from collections.abc import Iterator
from pathlib import Path

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM, core_model_loading

from benchmarks.harness.devices.real_sizes import write_zeros
from benchmarks.harness.families import FAMILIES
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.loader import load_model
from p2pdiloco.models.skeleton import load_skeleton

ROOT = Path(__file__).parents[3]
LOADER = ROOT / "p2pdiloco/models/loader.py"
MAKERS = {"from_pretrained", "from_config", "_from_config", "pipeline"}
NO_MODELS = {"AutoConfig", "AutoImageProcessor", "AutoTokenizer", "GenerationConfig"}
NO_MODELS |= {"AutoProcessor", "PeftConfig", "PreTrainedTokenizerFast"}


def makers_in(source: str) -> Iterator[str]:
    """Yields each mention of a function of transformers or peft that may make a model."""
    if not any(name in source for name in MAKERS):  # parsing every module takes seconds
        return
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and node.attr in MAKERS:
            if ast.unparse(node.value).rpartition(".")[2] not in NO_MODELS:
                yield ast.unparse(node)
        elif isinstance(node, ast.ImportFrom):
            yield from (each.name for each in node.names if each.name in MAKERS)


def test_no_other_module_makes_a_model() -> None:
    found = {
        path: makers
        for root in ("p2pdiloco", "daemon", "bootstrap")
        for path in (ROOT / root).rglob("*.py")
        if (makers := sorted(makers_in(path.read_text())))
    }
    assert found == {LOADER: ["kind.from_config", "kind.from_pretrained"]}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("USE_HUB_KERNELS", "YES")
    config = LlamaConfig(
        vocab_size=32,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    LlamaForCausalLM(config).save_pretrained(tmp_path / "base")
    return tmp_path / "base"


def test_a_checkpoint_and_its_skeleton_have_the_hub_s_kernels_off(folder: Path) -> None:
    assert not load_checkpoint(str(folder)).use_kernels
    assert not load_skeleton(str(folder), pytest.fail).use_kernels


def test_a_model_with_new_weights_has_the_hub_s_kernels_off(folder: Path) -> None:
    assert not load_model(AutoModelForCausalLM, LlamaConfig.from_pretrained(folder)).use_kernels


@pytest.mark.parametrize("kind", [AutoModelForCausalLM, peft.AutoPeftModelForCausalLM])
def test_the_base_of_an_adapter_has_the_hub_s_kernels_off(folder: Path, kind: type) -> None:
    config = peft.LoraConfig(task_type="CAUSAL_LM")
    peft.get_peft_model(load_checkpoint(str(folder)), config).save_pretrained(folder.parent / "a")
    assert not load_model(kind, folder.parent / "a").use_kernels


def test_each_part_of_a_table_is_freed_once_it_is_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, name = FAMILIES["qwen4_moe_text"].model(), "model.layers.1.ple.ple_embedding"
    model.save_pretrained(tmp_path)
    table = model.get_submodule(name).ngram_embedding.weight
    part_shape, parts, num_held = table.chunk(4)[0].shape, [], []
    read, copy = core_model_loading._materialize_copy, torch.Tensor.copy_

    def noting_parts(*arguments: object) -> torch.Tensor:
        tensor = read(*arguments)
        if tensor.shape == part_shape:
            parts.append(weakref.ref(tensor))
        return tensor

    def counting_parts(target: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
        if target.shape == part_shape:
            num_held.append(sum(part() is not None for part in parts))
        return copy(target, source)

    monkeypatch.setattr(core_model_loading, "_materialize_copy", noting_parts)
    monkeypatch.setattr(torch.Tensor, "copy_", counting_parts)
    loaded = load_checkpoint(str(tmp_path))
    assert num_held[:3] == [4, 3, 2]
    assert torch.equal(loaded.get_submodule(name).ngram_embedding.weight, table)


def test_a_skeleton_joins_the_parts_of_a_table_without_their_values(tmp_path: Path) -> None:
    model = FAMILIES["qwen4_moe_text"].model()
    model.save_pretrained(tmp_path)
    assert load_skeleton(str(tmp_path), pytest.fail).num_parameters() == model.num_parameters()


def test_a_skeleton_may_have_a_tensor_that_exceeds_the_memory(tmp_path: Path) -> None:
    write_zeros(tmp_path, "Llama-3.1-8B", vocab_size=1 << 23, num_hidden_layers=1)
    assert load_skeleton(str(tmp_path), pytest.fail).lm_head.weight.nbytes > 128 * 10**9
