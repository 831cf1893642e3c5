"""The plan of a worker and its learner, for LoRA on a model of the shape of SmolLM2-1.7B."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.devices import AMPERE, CPU
from p2pdiloco.models.memory.fit import (
    USABLE_SHARE,
    Device,
    Preferences,
    learner_bytes,
    state_bytes,
)
from p2pdiloco.rollout.cache import Cache
from p2pdiloco.spec import (
    AdapterSpec,
    DataSpec,
    Footprint,
    GenesisSpec,
    Manifest,
    ModelSpec,
    RlSpec,
    RunSpec,
    SyncSpec,
    TensorLayout,
)
from p2pdiloco.spec.rl import ROWS_MAX
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.option_checks import require_suitable
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.memory import resources
from p2pdiloco_daemon.training.memory.estimates import DAEMON_FIXED_BYTES, estimate_memory
from p2pdiloco_daemon.training.memory.worker_needs import (
    WorkerPlan,
    num_rows_of,
    plan_learner,
    plan_worker,
)
from p2pdiloco_daemon.training.rollout_backends import TORCH, VLLM

GB = 10**9
BASE, ADAPTER = 1_711_000_000, 18_000_000
SHAPE = {"hidden_size": 2048, "num_hidden_layers": 24, "num_attention_heads": 32}
AUTO = Preferences()


def run(
    is_rl: bool, model_type: str = "llama", length: int = 1024, is_4bit: bool = False
) -> RunSpec:
    config = AutoConfig.for_model(model_type, vocab_size=49152, **SHAPE)
    footprint = Footprint(
        num_frozen_parameters=BASE,
        num_quantizable_parameters=BASE - 100_000_000,
        activation_bytes_per_token=5_000_000,
        checkpointed_bytes_per_token=400_000,
        example_tokens_max=length,
        base_is_4bit=is_4bit,
    )
    manifest = Manifest.model_construct(
        task="rl" if is_rl else "text",
        footprint=footprint,
        files=[SimpleNamespace(name="base/model.safetensors", num_bytes=2 * BASE)],
    )
    genesis = GenesisSpec.model_construct(
        num_parameters=ADAPTER,
        tensors=(TensorLayout(name="a", shape=(ADAPTER,)),),
        config=json.loads(config.to_json_string(use_diff=False)),
        manifest=manifest,
    )
    return RunSpec.model_construct(
        name="large",
        model=ModelSpec.model_construct(checkpoint="base"),
        adapter=AdapterSpec(),
        data=DataSpec(sequence_length=length),
        sync=SyncSpec(num_fragments=1, overlap_steps=1),
        rl=RlSpec() if is_rl else None,
        genesis=genesis,
    )


def card(free_gb: int) -> Device:
    return Device(free_gb * GB, "bf16", traits=AMPERE)


def planned(spec: RunSpec, device: Device, wanted: Preferences = AUTO) -> WorkerPlan:
    return plan_worker(spec, device, plan_learner(spec, device, wanted, TORCH), TORCH)


@pytest.mark.parametrize("model_type", ["llama", "gpt2", "qwen3"])
def test_the_least_cache_holds_two_of_the_longest_trajectories(model_type: str) -> None:
    spec = run(True, model_type, 8000)
    plan = planned(spec, card(0), Preferences(precision="float32"))
    with torch.device("meta"):
        config = AutoConfig.for_model(model_type, **SHAPE)
        cache = Cache(AutoModelForCausalLM.from_config(config), plan.cache_bytes)
    assert cache.num_rows_of(8000) == 2


@pytest.mark.parametrize("is_rl", [True, False])
def test_the_cache_grows_with_the_card_and_both_fit(is_rl: bool) -> None:
    spec, caches = run(is_rl), []
    for device in map(card, (12, 80, 800, 8000)):
        fit = plan_learner(spec, device, AUTO, TORCH)
        plan = planned(spec, device)
        taken = learner_bytes(spec, fit, AMPERE) + plan.total_bytes
        assert taken <= USABLE_SHARE * device.free_bytes
        lent_bytes = plan.cache_bytes - plan.learning_cache_bytes
        resting = state_bytes(spec, fit.precision, AMPERE) + plan.total_bytes + lent_bytes
        assert resting <= USABLE_SHARE * device.free_bytes
        assert plan.precision == fit.precision == "bf16"
        caches.append(plan.cache_bytes)
    assert 4 * caches[0] < caches[1] <= caches[2] == caches[3]


def test_only_a_learner_that_rests_lends_its_memory_and_only_to_the_built_in_engine() -> None:
    def lent_bytes(spec: RunSpec, backend: str) -> int:
        plan = plan_worker(spec, card(12), plan_learner(spec, card(12), AUTO, backend), backend)
        return plan.cache_bytes - plan.learning_cache_bytes

    assert lent_bytes(run(True), TORCH) > GB
    assert lent_bytes(run(True), VLLM) == lent_bytes(run(False), TORCH) == 0


@pytest.mark.parametrize("is_4bit", [False, True])
def test_a_larger_card_never_gets_fewer_rows(is_4bit: bool) -> None:
    spec = run(True, is_4bit=is_4bit)
    cards = [card(gb) for gb in range(6, 33)]
    fits = [plan_learner(spec, each, AUTO, TORCH) for each in cards]
    rows = [num_rows_of(spec, each, fit) for each, fit in zip(cards, fits, strict=True)]
    assert rows == sorted(rows) and rows[0] < rows[-1] == ROWS_MAX
    assert fits[-1].precision == "bf16"


def test_spare_memory_holds_the_models_context_although_the_examples_are_short() -> None:
    spec = run(False, "qwen3", length=128)
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model("qwen3", **SHAPE)).bfloat16()
    lengths = [
        Cache(model, planned(spec, card(free_gb)).cache_bytes).length_max for free_gb in (12, 80)
    ]
    assert lengths[0] < model.config.max_position_embeddings <= lengths[1]


def test_the_precision_holds_for_both() -> None:
    arguments = run(True), card(80), Preferences(precision="fp16"), TORCH
    assert planned(*arguments[:3]).precision == plan_learner(*arguments).precision == "fp16"


def test_a_cpu_takes_the_stored_base_where_float32_does_not_fit() -> None:
    devices = [Device(gb * GB, "float32", 1, CPU) for gb in (8, 12)]
    plans = [planned(run(True), each) for each in devices]
    assert [plan.precision for plan in plans] == ["bf16", "float32"]


def test_only_a_cpu_in_float32_prepacks_and_only_in_spare_memory() -> None:
    spec = run(True)
    allowed = []
    for gb in (8, 24, 64):
        device = Device(gb * GB, "float32", 1, CPU)
        plan = planned(spec, device)
        learner = learner_bytes(spec, plan_learner(spec, device, AUTO, TORCH), CPU)
        assert learner + plan.total_bytes <= USABLE_SHARE * device.free_bytes
        allowed.append(plan.prepacked_bytes)
    assert 0 == allowed[0] < allowed[1] < 2 * BASE < allowed[2]
    assert planned(spec, card(80), Preferences(precision="float32")).prepacked_bytes == 0


def test_estimates_count_the_worker_where_it_runs() -> None:
    def needs(is_rl: bool, device: str, worker: str = TORCH) -> tuple[int, int]:
        wanted = Preferences(may_quantize=False)
        found = estimate_memory(run(is_rl), [device], wanted, False, worker)
        return found.host_bytes, found.gpu_bytes

    assert 2 * BASE < needs(True, "cuda")[1] < 2 * 2 * BASE
    assert needs(True, "cuda")[0] < 2 * GB
    assert needs(True, "cpu")[0] < 7 * GB
    for device, where in (("cpu", 0), ("cuda", 1)):
        for is_rl in (True, False):
            built_in = needs(is_rl, device)[where]
            assert needs(is_rl, device, VLLM)[where] == built_in + 2 * BASE
    assert needs(False, "cuda")[1] < needs(False, "cuda", "")[1] + GB


def test_a_member_may_not_quantize_the_base_of_an_rl_run_alone() -> None:
    wanted = Preferences(precision="4bit")
    options = ComputeOptions(preferences=wanted, serve=True)
    node = NodeOptions(flags=JoinOptions(), compute=options)
    require_suitable(node, run(False))
    with pytest.raises(UserError, match="must generate with the same one"):
        require_suitable(node, run(True))


@pytest.mark.parametrize("is_rl", [True, False])
def test_a_member_is_admitted_only_if_its_worker_fits_as_well(
    is_rl: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    wanted = Preferences(precision="float32")
    options = ComputeOptions(preferences=wanted, serve=True)
    spec = run(is_rl)
    free_bytes = resources.memory_to_join(spec, options).host_bytes - DAEMON_FIXED_BYTES - 1
    monkeypatch.setattr(resources, "free_host_bytes", lambda: free_bytes)
    monkeypatch.setattr(resources, "_require_disk", lambda *_: None)
    with pytest.raises(UserError, match="this run needs about"):
        asyncio.run(resources.require_resources_to_join(spec, options, tmp_path))
