"""A card that trains a model in 4 bits also has it answer: in the learner, and in `sample`."""

import gc
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from transformers import AutoConfig

from benchmarks.harness.families import FAMILIES, SIZES
from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.models.hardware.devices import AMPERE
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
    config = AutoConfig.from_pretrained(tmp_path / "merged")
    free = {
        DEVICE: generate.weight_bytes(config, model_placement.ModelPlacement(DEVICE, "bf16")),
        "cpu": 10**10,
    }
    for module in (model_placement, generate):
        monkeypatch.setattr(module, "choose_device", lambda _: DEVICE)
    monkeypatch.setattr(model_placement, "free_memory_bytes", free.get)
    prompts = [replace(each, answer_tokens_max=3) for each in task.prompts()]
    monkeypatch.setattr(task, "prompts", lambda: iter(prompts))
    with imitating(AMPERE):
        gc.collect()
        before, merged = ledger.used_bytes, generate.Sampler(tmp_path / "merged", 3, 0, 0)
        gc.collect()
        planned = generate.weight_bytes(config, model_placement.ModelPlacement(DEVICE, "4bit"))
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
