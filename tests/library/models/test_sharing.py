"""A rollout worker's policy shares the learner's base, and neither notices the other."""

import gc
from pathlib import Path

import pytest
import torch
from cases import exhaustive
from torch import Tensor
from transformers import PreTrainedModel

from benchmarks.harness.families import FAMILIES
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.models.sharing import with_own_weights
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.spec import AdapterSpec

TOKENS = torch.arange(3, 20)[None]
CASES = [
    ("llama", "float32"),
    ("llama", "bf16"),
    ("qwen3", "4bit"),
    ("qwen3_moe", "4bit"),
    exhaustive("qwen3_moe", "float32"),
]


def adapted(folder: Path, kind: str, precision: str) -> PreTrainedModel:
    FAMILIES[kind].model().save_pretrained(folder)
    model = load_checkpoint(str(folder), precision)
    add_adapter(model, AdapterSpec(), seed=0)
    randomize(model, seed=0)
    return model.eval()


@torch.no_grad()
def randomize(model: PreTrainedModel, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    for parameter in trained_parameters(model).values():
        parameter.copy_(0.1 * torch.randn(parameter.shape, generator=generator))


def logits_of(model: PreTrainedModel) -> Tensor:
    return model(input_ids=TOKENS, use_cache=False).logits


def storages() -> dict[int, int]:
    """Returns the size of every tensor's memory in this process, by its address."""
    gc.collect()
    found = (each.untyped_storage() for each in gc.get_objects() if _is_plain_tensor(each))
    return {storage.data_ptr(): storage.nbytes() for storage in found}


def _is_plain_tensor(thing: object) -> bool:
    return type(thing) in (Tensor, torch.nn.Parameter) and thing.is_cpu


@pytest.mark.parametrize(("kind", "precision"), CASES)
def test_a_copy_takes_only_the_memory_of_its_adapter(
    kind: str, precision: str, tmp_path: Path
) -> None:
    model = adapted(tmp_path, kind, precision)
    before = storages()
    twin = with_own_weights(model)
    added = sum(size for address, size in storages().items() if address not in before)
    assert added == sum(each.nbytes for each in trained_parameters(twin).values())


@pytest.mark.parametrize(("kind", "precision"), CASES)
def test_a_copy_keeps_its_logits_while_the_original_is_trained(
    kind: str, precision: str, tmp_path: Path
) -> None:
    model = adapted(tmp_path, kind, precision)
    twin = with_own_weights(model)
    before = logits_of(model)
    randomize(model, seed=1)
    assert torch.equal(logits_of(twin), before)
    assert not torch.equal(logits_of(model), before)


@pytest.mark.parametrize(("kind", "precision"), CASES)
def test_an_engine_leaves_the_original_as_it_was_and_copies_no_frozen_layer(
    kind: str, precision: str, tmp_path: Path
) -> None:
    model = adapted(tmp_path, kind, precision)
    before = logits_of(model)
    weights = {name: 2 * each.detach() for name, each in trained_parameters(model).items()}
    policy = with_own_weights(model, torch.bfloat16 if precision == "bf16" else torch.float32)
    engine = Engine(policy, Limits(), lambda: 0.0)
    engine.swap(weights, version=1)
    after = logits_of(model)
    assert torch.equal(after, before) and after.requires_grad
    for name, frozen in model.named_parameters():
        if name.endswith("base_layer.weight"):
            assert policy.get_parameter(name).data_ptr() == frozen.data_ptr()
