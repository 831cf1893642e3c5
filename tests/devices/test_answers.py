"""A card that trains a model in 4 bits also has it answer: in the learner, and in `sample`."""

import gc
from dataclasses import replace
from functools import partial
from pathlib import Path

import bitsandbytes
import pytest
from transformers import AutoConfig

from benchmarks.harness.families import FAMILIES, SIZES
from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.models.frozen_base.frozen_ends import keep_embedding_on_host
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco.models.memory.fit import frozen_bytes, host_embedding_bytes
from p2pdiloco.models.run_model import set_weights
from p2pdiloco_daemon.owner.preflight import model_placement
from p2pdiloco_daemon.training.learner.answers import answers_of
from p2pdiloco_daemon.workflows.doctor import sample_runs
from p2pdiloco_daemon.workflows.export import generate

OTHERS = [pytest.param(each, marks=pytest.mark.exhaustive) for each in ("qwen3_moe", "gemma4_text")]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llama", *OTHERS])
def test_a_small_card_answers_in_4_bits(
    kind: str,
    ledger: Ledger,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    table = SIZES | FAMILIES[kind].settings | {"model_type": kind, "initializer_range": 0.2}
    table["vocab_size"] = 257  # a token beyond the tokenizer would give no text
    run = sample_runs.build(partial(sample_runs.chat, config=table), tmp_path)
    task, weights = run.task(), [each + 0.02 for each in run.first_weights()]
    for name in ("merged", "adapter"):
        (tmp_path / name).mkdir()
        task.export(weights, tmp_path / name, adapter_only=name == "adapter")
    free = {DEVICE: frozen_bytes(run.spec, "bf16"), "cpu": 10**10}
    for module in (model_placement, generate):
        monkeypatch.setattr(module, "choose_device", lambda _: DEVICE)
    monkeypatch.setattr(model_placement, "free_memory_bytes", free.get)
    prompts = [replace(each, answer_tokens_max=3) for each in task.prompts()]
    monkeypatch.setattr(task, "prompts", lambda: iter(prompts))
    general = replace(task.general_prompt(), answer_tokens_max=3)
    monkeypatch.setattr(task, "general_prompt", lambda: general)
    with imitating(AMPERE):
        gc.collect()
        before, merged = ledger.used_bytes, generate.Sampler(tmp_path / "merged", 3, 0, 0)
        gc.collect()
        planned = frozen_bytes(run.spec, "4bit", AMPERE)
        planned -= host_embedding_bytes(run.spec, "4bit", AMPERE)
        assert 0.9 * planned < ledger.used_bytes - before < free[DEVICE]
        assert f"rounded to 4bit, to fit the memory of {DEVICE}" in caplog.text
        set_weights(model := task.model("4bit", DEVICE), run.spec, weights)
        (question, answer, _), *others = answers_of(task, model)
        chat = [{"role": "user", "content": question}]
        assert merged.answer(chat) and answer and len(others) == 2
        assert generate.Sampler(tmp_path / "adapter", 3, 0, 0).answer(chat) == answer
        free[DEVICE] = 0
        assert generate.Sampler(tmp_path / "merged", 3, 0, 0).answer(chat)
        assert "this runs on the CPU" in caplog.text


def test_sample_holds_a_base_in_4_bits_as_a_learner_does(
    ledger: Ledger, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = {**sample_runs.TINY, "tie_word_embeddings": False, "intermediate_size": 1024}
    run = sample_runs.build(partial(sample_runs.chat, config=table), tmp_path)
    monkeypatch.setattr(generate, "_stored_precision", lambda _: "4bit")
    for module in (model_placement, generate):
        monkeypatch.setattr(module, "choose_device", lambda _: DEVICE)
    with imitating(AMPERE):
        gc.collect()
        before = ledger.used_bytes
        sampler = generate.Sampler(tmp_path / "checkpoint", 3, 0, 0)
        gc.collect()
        held = ledger.used_bytes - before
        assert sampler.answer([{"role": "user", "content": "Count."}])
        model = run.task().model("4bit", DEVICE)
        keep_embedding_on_host(model)
        gc.collect()
    assert run.spec.genesis
    learner_held = ledger.used_bytes - before - held - 4 * run.spec.genesis.num_parameters
    assert held == pytest.approx(learner_held, rel=0.01)


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize(("free_gb", "expected"), [(7.44, DEVICE), (6.4, DEVICE), (6.1, "cpu")])
def test_sample_puts_a_model_of_8_b_on_any_card_that_can_load_it(
    free_gb: float, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = AutoConfig.for_model(
        "qwen3",
        vocab_size=151936,
        hidden_size=4096,
        intermediate_size=12288,
        num_hidden_layers=36,
        num_key_value_heads=8,
        tie_word_embeddings=False,
        dtype="bfloat16",
    )
    for module in (model_placement, generate):
        monkeypatch.setattr(module, "choose_device", lambda _: DEVICE)
    free = {DEVICE: int(free_gb * 1e9), "cpu": 32 * 10**9}
    monkeypatch.setattr(model_placement, "free_memory_bytes", free.get)
    with imitating(AMPERE):
        placement = generate.place_model(config, 0, "auto")
    assert placement and placement.device == expected


@pytest.mark.usefixtures("ledger")
def test_sample_says_that_it_does_without_a_faulty_4_bit_kernel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    checkpoint = sample_runs.chat(tmp_path).model.checkpoint
    right = bitsandbytes.matmul_4bit
    monkeypatch.setattr(bitsandbytes, "matmul_4bit", lambda *args, **named: -right(*args, **named))
    placement = model_placement.ModelPlacement(DEVICE, "4bit")
    monkeypatch.setattr(generate, "place_model", lambda *_: placement)
    generate.Sampler(Path(checkpoint), 3, 0, 0)
    assert "wrong 4-bit product" in caplog.text
