"""Offloading and streaming change where tensors wait, and nothing that is learnt."""

import gc
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from attached import tokens_merged
from tiny_checkpoint import tiny_model
from transformers import AutoModelForCausalLM

from benchmarks.harness.daemons import PATIENCE_S, wait_until
from benchmarks.harness.families import FAMILIES
from benchmarks.harness.launchers import Executed
from benchmarks.harness.planned_step import loop_of, peak_bytes, plain_path, run_of
from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from benchmarks.harness.swarm import Swarm
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.frozen_base import frozen_experts
from p2pdiloco.models.frozen_base.four_bit import nf4
from p2pdiloco.models.hardware.devices import AMPERE, PASCAL
from p2pdiloco.models.memory.fit import (
    Fit,
    TokenBudget,
    frozen_bytes,
    learner_bytes,
    offloaded_bytes,
)
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft
from p2pdiloco_daemon.storage.replay import saved_heads
from p2pdiloco_daemon.workflows.doctor import sample_runs
from p2pdiloco_daemon.workflows.doctor.comparisons import take_steps, weights_of
from p2pdiloco_daemon.workflows.doctor.device_process import RUNS

RESIDENT = Fit("4bit", 1, gradient_checkpointing=True)
OFFLOADED = replace(RESIDENT, offloads_activations=True)


@pytest.fixture(autouse=True)
def card(ledger: Ledger) -> Iterator[None]:
    with imitating(AMPERE):
        yield


def streaming(num_layers: int) -> Fit:
    return replace(OFFLOADED, num_streamed_layers=num_layers)


def train(spec: RunSpec, fit: Fit, ledger: Ledger) -> tuple[bytes, int]:
    """Returns the bits of two steps' losses and weights, and the peak memory of loading."""
    gc.collect()
    ledger.peak_bytes = before = ledger.used_bytes
    loop = loop_of(spec, fit, [24])
    loading_bytes = ledger.peak_bytes - before
    first = np.concatenate(weights_of(loop))
    losses = take_steps(loop)
    weights = np.concatenate(weights_of(loop))
    assert (weights != first).mean() > 0.5 and loop.fit == fit
    return losses.tobytes() + weights.tobytes(), loading_bytes


@pytest.mark.exhaustive
def test_eight_layers_learn_the_same_bits_wherever_they_are(
    ledger: Ledger, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frozen_experts, "UNPACKED_VALUES", 5 * 128 * 64)  # two unequal blocks
    FAMILIES["qwen3_moe"].model(num_hidden_layers=8).save_pretrained(tmp_path)
    spec = run_of(tmp_path, 24)
    expected, resident_bytes = train(spec, RESIDENT, ledger)
    assert train(spec, OFFLOADED, ledger)[0] == expected
    found, streaming_bytes = train(spec, streaming(8), ledger)
    assert found == expected
    assert streaming_bytes < resident_bytes - frozen_bytes(spec, "4bit", AMPERE) / 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        "gpt2",
        "stored in 4 bits",
        *(
            pytest.param(kind, marks=pytest.mark.exhaustive)
            for kind in ("gemma4_text", "gpt_oss", "lfm2", "qwen4_moe_text")
        ),
    ],
)
def test_other_checkpoints_stream_too(kind: str, ledger: Ledger, tmp_path: Path) -> None:
    if kind == "stored in 4 bits":
        FAMILIES["llama"].model(num_hidden_layers=2).save_pretrained(tmp_path / "plain")
        model = AutoModelForCausalLM.from_pretrained(
            tmp_path / "plain", quantization_config=nf4(()), device_map="cpu"
        )
    else:
        model = FAMILIES[kind].model() if kind in FAMILIES else tiny_model(kind)
    model.save_pretrained(tmp_path / "base")
    spec = run_of(tmp_path / "base", 24)
    results = []
    for fit in (RESIDENT, streaming(1)):
        torch.manual_seed(0)  # for dropout
        results.append(train(spec, fit, ledger))
    (expected, resident_bytes), (found, streaming_bytes) = results
    assert found == expected and streaming_bytes < resident_bytes


@pytest.mark.exhaustive
def test_a_lookup_table_does_not_count_as_streamed(ledger: Ledger, tmp_path: Path) -> None:
    FAMILIES["qwen4_moe_text"].model(ngram_vocab_size_base=1 << 16).save_pretrained(tmp_path)
    layers = loop_of(run_of(tmp_path, 24), streaming(3), [24]).model.model.layers
    blocks = [layer.mlp.experts.get_base_layer().packed_stacks["down_proj"] for layer in layers]
    assert [each[0].values.device.type == "cpu" for each in blocks] == [True, True, True, False]


@pytest.mark.exhaustive
@pytest.mark.parametrize("part", ["dpo", "pictures"])
def test_other_tasks_train_and_evaluate_alike(part: str, tmp_path: Path) -> None:
    run = sample_runs.build(RUNS[part], tmp_path)
    results = []
    for fit in (RESIDENT, streaming(2)):
        task = run.task()
        model = task.fitted_model(fit, DEVICE)
        loss = task.trainer(model, "a", DEVICE, replace(fit, micro_batch_size=4)).step().loss
        results.append((loss, task.evaluate_part(model, 0.1).nats_per_token))
    assert results[0] == results[1]
    assert model.get_decoder().layers[1].mlp.up_proj.base_layer.weight.numel() == 1


@pytest.mark.exhaustive
def test_the_plan_covers_the_card_and_the_ram(ledger: Ledger, tmp_path: Path) -> None:
    FAMILIES["llama"].model(num_hidden_layers=8, tie_word_embeddings=True).save_pretrained(tmp_path)
    spec = run_of(tmp_path, 256)
    fit = streaming(5)
    with plain_path():
        assert 0.9 <= learner_bytes(spec, fit, AMPERE) / peak_bytes(spec, fit) <= 1.3
        with ledger.recording() as events:
            loop_of(spec, fit, [256]).step()
    assert 1 <= offloaded_bytes(spec, fit, AMPERE) / events.num_bytes["to_host"] <= 1.5


def test_a_loop_without_budgets_of_its_own_offloads_every_pass(
    ledger: Ledger, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    FAMILIES["llama"].model(num_hidden_layers=2).save_pretrained(tmp_path)
    monkeypatch.delattr(InnerLoop, "_passes")  # which leaves that of a plugin's loop
    loop = loop_of(run_of(tmp_path, 64), replace(OFFLOADED, precision="float32"), [32])
    loop.step()  # probes the model
    with ledger.recording() as events:
        loop.step()
    assert events.num_bytes["to_host"] >= 32 * 2 * 4 * loop.model.config.hidden_size


def test_only_a_pass_beyond_the_resident_budget_is_offloaded(
    ledger: Ledger, tmp_path: Path
) -> None:
    FAMILIES["llama"].model(num_hidden_layers=2).save_pretrained(tmp_path)
    budgets = {"checkpointed_budget": TokenBudget(64, 64), "resident_budget": TokenBudget(32, 64)}
    fit = Fit("float32", 1, gradient_checkpointing=True, offloads_activations=True, **budgets)
    lengths = [8]
    loop = loop_of(run_of(tmp_path, 64), fit, lengths)

    def offloaded_tokens(*batch: int) -> int:
        lengths[:] = batch
        with ledger.recording() as events:
            loop.step()
        return events.num_bytes["to_host"] // (2 * 4 * loop.model.config.hidden_size)

    loop.step()  # probes the model
    assert [offloaded_tokens(32), offloaded_tokens(33), offloaded_tokens(64, 20)] == [0, 33, 64]
    loop.fit = fit.smaller()
    assert offloaded_tokens(32) == 32


def test_a_base_in_4_bits_has_quantized_scales(tmp_path: Path) -> None:
    run = sample_runs.build(sample_runs.chat, tmp_path)
    model = run.task().model("4bit")
    assert model.model.layers[0].mlp.up_proj.base_layer.weight.quant_state.nested


@pytest.mark.loopback
@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.usefixtures("children_have_device")
def test_a_streaming_member_and_a_resident_one_finish_a_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The small card chooses to stream by itself, since it cannot hold the base in 4 bits."""
    sizes = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 8}
    draft = sample_runs.chat(tmp_path, {**sample_runs.TINY, **sizes})
    rows = [json.dumps({"question": f"{n}+1", "answer": str(n + 1)}) for n in range(100)]
    (tmp_path / "chats.jsonl").write_text("\n".join(rows))
    adapter = draft.adapter.model_copy(update={"targets": ("v_proj",)})
    write_draft(tmp_path / "run.toml", draft.model_copy(update={"adapter": adapter}))
    monkeypatch.setenv("STAND_IN_ROW", "PASCAL")
    with Swarm(tmp_path, None) as swarm:
        needed = learner_bytes(swarm.first.spec, OFFLOADED, PASCAL)
        with monkeypatch.context() as small_card:
            small_card.setenv("STAND_IN_BYTES", str(needed - 1))
            small = swarm.join("small", "--device", DEVICE, launcher=Executed(is_supervised=False))
        wait_until("the small card to train", lambda: tokens_merged(small))
        large = swarm.join("large", "--device", "cpu")
        swarm.wait_until_together()
        alone = tokens_merged(small)
        wait_until(
            "merged work of both", lambda: tokens_merged(small) > alone and tokens_merged(large)
        )
        status = small.get()
        assert large.get()["learner"]["fit"]["num_streamed_layers"] == 0
        assert main(["finish", "--dir", str(swarm.first.directory)]) == 0
        for node in (small, large):
            assert node.process.wait(PATIENCE_S) == 0, node.words()
            assert "the final model" in node.words()
    fit = status["learner"]["fit"]
    assert f"{fit['num_streamed_layers']} of the layers streamed from RAM" in fit["words"]
    assert "keeping all layers on the GPU would need" in fit["reason"]
    assert status["learner"]["restarts"] == 0
    digests = [[head.digest for head in saved_heads(each.directory)] for each in (small, large)]
    assert digests[0] == digests[1]
