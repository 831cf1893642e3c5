"""Nothing is signed that cannot be trained, and what is signed is the checkpoint, whole."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import psutil
import pytest
import torch
from costly_cases import exhaustive, exhaustive_but
from measured_passes import remembered_passes
from peft import AutoPeftModelForCausalLM
from rich.filesize import decimal
from safetensors.torch import load_file, save_file
from tiny_checkpoint import END_OF_TURN, SIZES, tiny_model, write_chats, write_checkpoint
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig, PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.memory.fit import USABLE_SHARE, Fit, Precision, learner_bytes
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.models.probes import probe_logits
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.models.skeleton import load_skeleton, meta_model
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.rollout.backend import overwrite_weights
from p2pdiloco.spec import AdapterSpec, DataSpec, EndSpec, InnerSpec, ModelSpec, RunSpec
from p2pdiloco.spec.files import RunFiles, listed
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight import model_placement
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.owner.preflight.report import Checked, StepFacts
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors

CHATS = DataSpec(source="files", paths=("chats.jsonl",))
FULL = with_defaults(fine_tuning("a", "base", CHATS, None, 128))
LORA = with_defaults(fine_tuning("a", "base", CHATS, AdapterSpec(), 128))
BASE, FIRST = Path("base"), Path("first")
Tensors = dict[str, torch.Tensor]


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A working directory with a checkpoint and chats."""
    monkeypatch.chdir(tmp_path)
    write_checkpoint(BASE)
    write_chats(Path("chats.jsonl"))


def check_anew(draft: RunSpec) -> Checked:
    return try_draft(CheckRequest(draft=draft, directory=FIRST))


@remembered_passes()
def check(draft: RunSpec) -> Checked:
    return check_anew(draft)


def start(draft: RunSpec) -> Task:
    return open_task(draft.with_genesis(check(draft).genesis), RunFiles.in_directory(FIRST))


def learner_of(task: Task, precision: Precision = "float32") -> LocalModel:
    model = task.model(precision)
    set_weights(model, task.spec, genesis_anchors(FIRST, task.spec))
    return task.trainer(model, "node", "cpu", Fit(precision, 2))


def trained(learner: LocalModel, steps: int = 6) -> list[np.ndarray]:
    for _ in range(steps):
        learner.step()
    anchors = [np.empty(fragment.size, np.float32) for fragment in learner.fragments]
    for p, anchor in enumerate(anchors):
        learner.read_fragment(p, anchor)
    return anchors


def with_buffers() -> PreTrainedModel:
    model = tiny_model(
        "glm4_moe", n_routed_experts=4, num_experts_per_tok=1, moe_intermediate_size=32
    )
    model.model.layers[1].mlp.gate.e_score_correction_bias.normal_()
    return model


def with_a_head_of_its_own() -> PreTrainedModel:
    model = tiny_model(tie_word_embeddings=False)
    model.config.tie_word_embeddings = True
    return model


MODELS: dict[str, Callable[[], PreTrainedModel]] = {
    "tied": lambda: tiny_model(tie_word_embeddings=True),
    "tied in its config only": with_a_head_of_its_own,
    "persistent buffers": with_buffers,
    "no sdpa": lambda: tiny_model("bloom"),
    "soft cap": lambda: tiny_model("gemma2", head_dim=16),
    "infinity in its config": lambda: tiny_model(
        "bamba", mamba_n_heads=4, mamba_d_state=8, mamba_chunk_size=16, attn_layer_indices=[1]
    ),
}


@pytest.mark.parametrize("kind", exhaustive_but(MODELS, "tied in its config only"))
def test_an_untrained_export_computes_what_the_checkpoint_does(kind: str) -> None:
    original = MODELS[kind]()
    write_checkpoint(BASE, original)
    task = start(FULL)
    shutil.rmtree(BASE)
    task.export(genesis_anchors(FIRST, task.spec), Path("out"))
    exported = AutoModelForCausalLM.from_pretrained("out")
    torch.testing.assert_close(probe_logits(exported), probe_logits(original))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model_type", "freeze_a"),
    [("llama", False), exhaustive("llama", True), exhaustive("gpt2", False)],
)
def test_both_exports_of_an_adapter_compute_what_was_trained(
    model_type: str, freeze_a: bool
) -> None:
    write_checkpoint(BASE, original := tiny_model(model_type))
    task = start(LORA.model_copy(update={"adapter": AdapterSpec(freeze_a=freeze_a)}))
    halves = {tensor.name.split(".")[-3] for tensor in task.spec.genesis.tensors}
    assert halves == ({"lora_B"} if freeze_a else {"lora_A", "lora_B"})
    learner = learner_of(task)
    anchors = trained(learner)
    elsewhere = open_task(task.spec.model_copy(update={"seed": 1}), task.files)  # draws another A
    elsewhere.export(anchors, Path("merged"))
    elsewhere.export(anchors, Path("adapter"), adapter_only=True)
    shutil.rmtree(FIRST)
    expected = probe_logits(learner.model)
    assert not torch.allclose(expected, probe_logits(original), atol=1e-3)
    for model in (
        AutoModelForCausalLM.from_pretrained("merged"),
        AutoPeftModelForCausalLM.from_pretrained("adapter"),
    ):
        torch.testing.assert_close(probe_logits(model), expected)


@pytest.mark.slow
@pytest.mark.parametrize("precision", [exhaustive("bf16"), "4bit"])
def test_an_adapter_learns_in_float32_on_a_smaller_base(precision: Precision) -> None:
    task = start(LORA)
    learner = learner_of(task, precision)
    assert learner.model.get_memory_footprint() < 0.7 * task.model().get_memory_footprint()
    assert {p.dtype for p in trained_parameters(learner.model).values()} == {torch.float32}
    before = task.score(learner.model)
    trained(learner)
    assert task.score(learner.model).nats_per_token < before.nats_per_token - 0.05


@pytest.mark.slow
def test_a_rollout_worker_follows_the_adapter() -> None:
    task = start(LORA)
    learner, policy = learner_of(task), task.model().requires_grad_(False)
    trained(learner)
    overwrite_weights(policy, trained_parameters(learner.model))
    torch.testing.assert_close(probe_logits(policy), probe_logits(learner.model))


@pytest.mark.slow
def test_an_export_keeps_tokenizer_and_generation_settings_and_ends_its_turn() -> None:
    (BASE / "generation_config.json").write_text('{"eos_token_id": [0, 7], "temperature": 0.6}')
    task = start(LORA)
    task.export(genesis_anchors(FIRST, task.spec), Path("out"))
    settings = GenerationConfig.from_pretrained("out")
    assert (settings.eos_token_id, settings.temperature) == ([0, 7, END_OF_TURN], 0.6)
    ours, theirs = AutoTokenizer.from_pretrained("out"), AutoTokenizer.from_pretrained(BASE)
    assert (ours.get_vocab(), ours.chat_template) == (theirs.get_vocab(), theirs.chat_template)
    assert ours.model_max_length == 256


def test_sample_answers_as_the_model_was_taught(capsys: pytest.CaptureFixture[str]) -> None:
    rows = (json.dumps({"question": f"How many {n}?", "answer": "14 plums"}) for n in range(20))
    Path("chats.jsonl").write_text("\n".join(rows))
    task = start(FULL.model_copy(update={"inner": InnerSpec(warmup_steps=0)}))
    task.export(trained(learner_of(task), 30), Path("out"))
    assert main(["sample", "out", "--prompt", "How many 33?", "--temperature", "0"]) == 0
    assert capsys.readouterr().out == "14 plums\n"


NORM = "model.norm.weight"
DAMAGE: dict[str, Callable[[Tensors], Tensors]] = {
    r"missing 21 tensors.*_orig_mod": lambda t: {f"_orig_mod.{k}": v for k, v in t.items()},
    r"missing 1 tensor \(lm_head": lambda t: {k: v for k, v in t.items() if "lm_head" not in k},
    r"norm\.weight\) in another shape": lambda t: t | {NORM: t[NORM][:8]},
    "not finite": lambda t: t | {NORM: t[NORM] * torch.nan},
}


@pytest.mark.parametrize("draft", [FULL, LORA], ids=["full", "lora"])
@pytest.mark.parametrize("cause", DAMAGE)
def test_damaged_weights_are_refused_by_name(cause: str, draft: RunSpec) -> None:
    path = BASE / "model.safetensors"
    tensors = {name: value.clone() for name, value in load_file(path).items()}
    save_file(DAMAGE[cause](tensors), path, {"format": "pt"})
    with pytest.raises(UserError, match=cause):
        check(draft)


@pytest.mark.slow
def test_the_same_run_is_signed_with_any_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    roomy = check_anew(LORA)
    in_bf16 = learner_bytes(LORA.with_genesis(roomy.genesis), Fit("bf16", 1, True))
    monkeypatch.setattr(model_placement, "free_memory_bytes", lambda _: in_bf16 / USABLE_SHARE + 1)
    tight = check_anew(LORA)
    assert tight.report.step.loss == pytest.approx(roomy.report.step.loss, abs=0.01)
    assert tight.report.step.loss != roomy.report.step.loss
    monkeypatch.setattr(model_placement, "free_memory_bytes", lambda _: 2)
    unloaded = check_anew(LORA)
    assert roomy.genesis == tight.genesis == unloaded.genesis
    text = "\n".join(unloaded.report.lines())
    assert text.startswith("verdict  the run can be signed; no step was tried")
    assert "(2 bytes are free)" in text and "it was not checked that" in text
    assert "step     not tried" in text and "not rebuilt" in text and "\nmerges " not in text


@pytest.mark.parametrize("has_room", [True, exhaustive(False)])
def test_a_base_in_16_bits_is_timed_as_a_member_holds_it_if_there_is_room(
    has_room: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_checkpoint(BASE, tiny_model().to(torch.bfloat16))
    if not has_room:
        needed = learner_bytes(start(LORA).spec, Fit("float32", 1, True))
        monkeypatch.setattr(
            model_placement, "free_memory_bytes", lambda _: needed / USABLE_SHARE + 1
        )
    widen = Mock(wraps=model_placement._widen_on_use)
    monkeypatch.setattr(model_placement, "_widen_on_use", widen)
    assert check(LORA).report.step.precision == "float32"
    assert widen.called != has_room


def test_a_file_beyond_the_memory_has_a_skeleton() -> None:
    config, header, end = tiny_model().config, {}, 0
    config.intermediate_size = 1 << 18
    config.num_hidden_layers = 2 + psutil.virtual_memory().total // (3 * 64 * 4 << 18)
    for name, tensor in meta_model(config).state_dict().items():
        start, end = end, end + tensor.nbytes
        header[name] = {"dtype": "F32", "shape": tensor.shape, "data_offsets": (start, end)}
    config.save_pretrained(BASE)
    text = json.dumps(header).encode()
    with (BASE / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(8 + len(text) + end)
    assert 4 * load_skeleton(str(BASE), print).num_parameters() == end


def test_a_node_that_would_compute_something_else_is_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def shifted(directory: Path, spec: RunSpec) -> list[np.ndarray]:
        return [anchor + 0.1 for anchor in genesis_anchors(directory, spec)]

    monkeypatch.setattr("p2pdiloco_daemon.owner.preflight.draft_check.genesis_anchors", shifted)
    with pytest.raises(UserError, match="would not rebuild this model faithfully"):
        check(LORA)


def test_a_slow_step_is_told_in_minutes() -> None:
    step = StepFacts(loss=1, step_s=123, device="cpu", precision="bf16", num_threads=1)
    assert step.line() == "loss 1.000; about 2 min on 1 CPU thread here, in bf16"


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        ({"model_type": "llama", "num_layers": 4}, "num_layers: unknown.*num_hidden_layers"),
        (
            {"model_type": "qwen3", "num_key_value_heads": 32},
            "fails in a preflight check|does not describe",
        ),
        ({"model_type": "bert"}, "is not causal"),
    ],
)
def test_a_config_that_cannot_be_trained_is_refused(config: dict, cause: str) -> None:
    sizes = {key: size for key, size in SIZES.items() if key != "num_key_value_heads"}
    with pytest.raises(UserError, match=cause):
        check(RunSpec(name="a", model=ModelSpec(config=sizes | config)))


@pytest.mark.slow
def test_a_token_without_an_embedding_is_refused_only_where_the_data_has_it() -> None:
    tokenizer = AutoTokenizer.from_pretrained(BASE)
    tokenizer.add_tokens([f"<image{n}>" for n in range(64)])
    tokenizer.save_pretrained(BASE)
    assert check(LORA).report.warnings == []
    with Path("chats.jsonl").open("a") as chats:
        chats.write('{"question": "<image63>", "answer": "a"}')
    with pytest.raises(UserError, match="'<image63>', for which the model has no embedding"):
        check(LORA)


@pytest.mark.slow
def test_an_end_token_that_a_frozen_head_cannot_tell_from_another_is_pointed_out() -> None:
    model = tiny_model()
    model.lm_head.weight.data[END_OF_TURN] = model.lm_head.weight.data[1]
    write_checkpoint(BASE, model)
    [warning] = check(LORA).report.warnings
    assert "end token '<end>'" in warning


@pytest.mark.slow
@pytest.mark.parametrize(
    ("draft", "key"),
    [(FULL, "attn_implementation"), (LORA, "_attn_implementation")],
    ids=["full", "lora"],
)
def test_a_checkpoint_does_not_choose_a_member_s_kernels(draft: RunSpec, key: str) -> None:
    config = BASE / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {key: "flash_attention_2"}))
    assert start(draft).model().config._attn_implementation == "sdpa"


def test_a_misspelt_target_is_refused() -> None:
    with pytest.raises(UserError, match=r"'vproj' cannot be adapted.*v_proj"):
        check(LORA.model_copy(update={"adapter": AdapterSpec(targets=("q_proj", "vproj"))}))


def test_a_checkpoint_without_a_tokenizer_is_not_fed_bytes() -> None:
    tiny_model("gpt2").save_pretrained("bare")
    with pytest.raises(UserError, match="tokenizer"):
        check(RunSpec(name="a", model=ModelSpec(checkpoint="bare")))


def test_a_run_that_is_too_short_for_a_swarm_is_pointed_out() -> None:
    report = check(FULL.model_copy(update={"end": EndSpec(epochs=1)})).report
    assert report.warnings == []  # The nodes warn, once they have measured their links.
    assert sum("the run is too short" in line for line in report.lines()) == 1
    verdict, swarm, *_ = report.lines()
    assert verdict == "verdict  the run can be trained"
    assert swarm.endswith("are unlikely to beat one alone, because the run is too short")
    assert "\nmembers  GPU of 8, 12, 16, 24 GB: float32; " in "\n".join(report.lines())


@pytest.mark.slow
def test_the_report_says_what_a_node_needs() -> None:
    report = check(LORA).report
    needs, text = report.node, "\n".join(report.lines())
    checkpoint_bytes = (BASE / "model.safetensors").stat().st_size
    assert checkpoint_bytes < needs.memory_bytes_min <= needs.memory_bytes
    assert checkpoint_bytes < needs.disk_bytes
    assert f"memory: about {decimal(needs.memory_bytes)}," in text
    assert f"disk: about {decimal(needs.disk_bytes)}\n" in text
    assert f"writes: at most {decimal(needs.writes.budget_bytes_per_day)} a day" in text


@pytest.mark.slow
def test_the_rate_is_compared_with_the_width_of_the_model() -> None:
    write_checkpoint(BASE, tiny_model(hidden_size=2048, head_dim=8, num_hidden_layers=1))
    [warning] = check(FULL).report.warnings
    assert "2.8e-05 is usual" in warning


@pytest.mark.slow
def test_the_defaults_of_an_old_draft_are_pointed_out() -> None:
    data = CHATS.model_copy(update={"tokenizer": "bytes"})
    report = check(RunSpec(name="a", model=FULL.model, data=data)).report
    assert report.model.vocabulary_size > 256
    tokenizer, rate = report.warnings
    assert "own tokenizer" in tokenizer and "learning_rate" in rate


@pytest.mark.slow
@pytest.mark.parametrize("paths", [exhaustive(()), CHATS.paths])
def test_a_sample_of_own_data_is_neither_listed_nor_kept(paths: tuple[str, ...]) -> None:
    task = start(LORA.model_copy(update={"data": DataSpec(source="own", paths=paths)}))
    assert task.spec.task_name == "chat"
    assert not listed(task.spec, "data/") and not task.files.data.exists()


@pytest.mark.slow
@pytest.mark.parametrize("task", ["chat", exhaustive("text")])
def test_an_epoch_has_the_tokens_that_a_learner_counts_in_one_pass(task: str) -> None:
    Path("text.txt").write_text("".join(f"{n} and one make {n + 1}.\n" for n in range(100)))
    data = CHATS if task == "chat" else DataSpec(source="files", paths=("text.txt",))
    changes = {"inner": InnerSpec(batch_size=1), "end": EndSpec(epochs=2)}
    draft = fine_tuning("a", "base", data, AdapterSpec(), 128).model_copy(update=changes)
    checked = check(draft)
    spec = draft.with_genesis(checked.genesis)
    learner = learner_of(open_task(spec, RunFiles.in_directory(FIRST)))
    tokens = sum(learner.step().tokens for _ in range(checked.report.data.num_examples))
    assert (spec.task_name, spec.end_tokens) == (task, 2 * tokens)
    said = f"end      after {2 * tokens:,} merged tokens: 2 epochs of {tokens:,}"
    assert said in checked.report.lines()


@pytest.mark.slow
def test_the_commands_work_from_any_directory(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = str(Path("runs/run.toml").absolute())
    assert main(["new", spec, "--model", "base", "--data", "*.jsonl", "--adapter", "LoRA"]) == 0
    tokenizer, chats = AutoTokenizer.from_pretrained(BASE), Path("chats.jsonl").absolute()
    monkeypatch.chdir("/")
    capsys.readouterr()

    assert main(["check", spec, "--examples", "2"]) == 0
    printed, rows = capsys.readouterr().out.splitlines(), chats.read_text().splitlines()[:2]
    for example, row in zip(map(json.loads, printed), map(json.loads, rows), strict=True):
        assert tokenizer.encode(example["text"]) == example["input_ids"]
        pairs = zip(example["input_ids"], example["labels"], strict=True)
        assert tokenizer.decode([i for i, label in pairs if i == label]) == row["answer"] + "<end>"

    assert main(["check", spec, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert (report["task"], report["model"]["logit_difference"]) == ("chat", 0)
    assert [cost["uplink_mbit"] for cost in report["merges"]] == [5, 20, 100]

    chats.write_text('{"foo": 1}\n')
    assert main(["check", spec, "--examples", "1"]) == 1
    assert "chats.jsonl" in capsys.readouterr().err


def test_too_much_data_is_refused_before_the_weights_are_read_unless_its_start_is_taken() -> None:
    with Path("huge.txt").open("wb") as file:
        file.write(b"How many are there? " * 100_000)
        file.truncate(10**12)
    data = {"paths": ("huge.txt",)}
    limited = FULL.data.model_copy(update=data | {"max_tokens": 5000})
    assert 4000 < check(FULL.model_copy(update={"data": limited})).report.data.num_tokens < 5000
    (BASE / "model.safetensors").write_bytes(b"damaged")
    with pytest.raises(UserError, match=r"250 billion tokens.*data\.max_tokens"):
        check(FULL.model_copy(update={"data": FULL.data.model_copy(update=data)}))
