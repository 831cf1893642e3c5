"""Gaming cards and Macs can join a LoRA run on a model of 8 B with default flags."""

import pytest

from p2pdiloco.models.hardware.devices import AMPERE, MPS
from p2pdiloco.models.memory.fit import Device, Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.recipes.drafts import for_rl
from p2pdiloco.spec import (
    AdapterSpec,
    DataSpec,
    Footprint,
    GenesisSpec,
    Manifest,
    RunSpec,
    TensorLayout,
)
from p2pdiloco_daemon.owner.preflight.machines import who_can_join
from p2pdiloco_daemon.training.memory.estimates import estimate_memory
from p2pdiloco_daemon.training.memory.worker_needs import plan_learner
from p2pdiloco_daemon.training.rollout_backends import TORCH

GB = 10**9
DRAFT = fine_tuning("a", "base", DataSpec(), AdapterSpec(), 1024)


def llama(draft: RunSpec = DRAFT, times: int = 1) -> RunSpec:
    """Llama 3.1 8B, or a model with so many times its layers."""
    footprint = Footprint(
        num_frozen_parameters=1_050_939_392 + times * 6_979_321_856,
        num_quantizable_parameters=times * 6_979_321_856,
        activation_bytes_per_token=times * 12_000_000 + 1_539_072,
        checkpointed_bytes_per_token=times * 524_288 + 750_000 + 1_539_072,
        example_tokens_max=1024,
    )
    sizes = {"vocab_size": 128_256, "hidden_size": 4096, "num_hidden_layers": 32 * times}
    heads = {"num_attention_heads": 32, "num_key_value_heads": 8}
    num_fragments = draft.sync.num_fragments
    tensors = [TensorLayout(name=f"a{i}", shape=(1024, 1024)) for i in range(20)]
    genesis = GenesisSpec(
        num_parameters=20 << 20,
        tensors=tuple(tensors),
        config={"model_type": "llama", "tie_word_embeddings": False, **sizes, **heads},
        state_digests=("0" * 64,) * num_fragments,
        manifest=Manifest(task="chat", files=(), footprint=footprint, versions={}),
    )
    return draft.model_copy(update={"genesis": genesis})


def test_every_machine_takes_the_best_precision_that_fits() -> None:
    found = who_can_join(llama(), 16 * GB)
    assert {each.machine: each.precision for each in found} == {
        "GPU of 8 GB": "4bit",
        "GPU of 12 GB": "4bit",
        "GPU of 16 GB": "4bit",
        "GPU of 24 GB": "bf16",
        "Mac of 16 GB": "4bit",
        "Mac of 32 GB": "bf16",
    }
    assert found[0].card_bytes < 7 * GB and 1.5 * GB < found[0].host_bytes < 3 * GB
    assert found[0].words().endswith("downloads 16.0 GB")


def test_a_machine_that_is_too_small_is_named_with_what_it_lacks() -> None:
    first, *_, mac, _ = who_can_join(llama(times=2), 30 * GB)
    assert first.machine == "GPU of 8 GB" and first.words().startswith("cannot join; needs 1")
    assert mac.precision is None


@pytest.mark.parametrize(
    ("draft", "wanted"),
    [
        (DRAFT, Preferences(may_quantize=False)),
        (DRAFT, Preferences(precision="bf16")),
        (for_rl(DRAFT), Preferences()),
    ],
)
def test_a_node_that_must_not_quantize_is_told_what_16_bits_take(
    draft: RunSpec, wanted: Preferences
) -> None:
    card = Device(11 * GB, "bf16", traits=AMPERE)
    assert plan_fit(llama(draft), card, wanted, num_failures=9).precision == "bf16"
    assert estimate_memory(llama(draft), ["cuda"], wanted, False).gpu_bytes > 16 * GB


def test_a_card_with_room_for_16_bits_is_admitted_by_their_figures() -> None:
    needs = estimate_memory(llama(), ["cuda"], Preferences(), False)
    assert needs.given(11 * GB) is needs
    assert needs.given(24 * GB).host_bytes < needs.host_bytes - GB


@pytest.mark.parametrize(("free_gb", "precision"), [(10, "4bit"), (25, "bf16"), (50, "float32")])
def test_a_node_that_also_generates_quantizes_last(free_gb: int, precision: str) -> None:
    mac = Device(free_gb * GB, traits=MPS)
    assert plan_learner(llama(), mac, Preferences(), TORCH).precision == precision


def test_a_model_that_reads_its_own_weights_is_not_quantized() -> None:
    genesis = (run := llama()).genesis
    config = genesis.config | {"model_type": "falcon_mamba"}
    mamba = run.model_copy(update={"genesis": genesis.model_copy(update={"config": config})})
    assert who_can_join(mamba, GB)[0].precision is None
