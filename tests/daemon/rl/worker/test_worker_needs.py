import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from p2pdiloco.rollout.cache import Cache
from p2pdiloco.spec import DataSpec, ModelSpec, RlSpec, RunSpec
from p2pdiloco_daemon.limits.backends import CACHE_BYTES_MIN, cache_bytes, rollout_device


def test_the_worker_avoids_a_device_without_float64() -> None:
    assert [rollout_device(each) for each in ("mps", "cuda:1", "cpu")] == ["cpu", "cuda:1", "cpu"]


@pytest.mark.parametrize("model_type", ["llama", "gpt2", "qwen3"])
def test_the_cache_holds_two_of_the_longest_trajectories(model_type: str) -> None:
    config = AutoConfig.for_model(model_type, num_hidden_layers=30)
    spec = RunSpec.model_construct(
        model=ModelSpec.model_construct(config=config.to_dict()),
        data=DataSpec(sequence_length=8000),
        rl=RlSpec(),
    )
    with torch.device("meta"):
        cache = Cache(AutoModelForCausalLM.from_config(config), cache_bytes(spec))
    assert cache.num_rows_of(8000) == 2
    assert cache_bytes(spec.model_copy(update={"rl": None})) == CACHE_BYTES_MIN
