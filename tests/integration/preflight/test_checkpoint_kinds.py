"""The checkpoints that people name train, whole and with an adapter, or are called by name."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from checkpoint_kinds import TEXT_MODELS, WITH_TOWERS, model_with_tower
from costly_cases import exhaustive, exhaustive_but
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save_file
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint
from transformers import AutoModelForCausalLM, BitsAndBytesConfig, PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.models import probes
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import auto_class, load_checkpoint, load_config, objection_to_files
from p2pdiloco.models.hardware.accelerators import float_type
from p2pdiloco.models.memory.fit import Fit, Precision, Preferences, stored_precision
from p2pdiloco.models.memory.ladder import smallest_fit
from p2pdiloco.models.presets import config_table, parameter_shapes, trained_parameters
from p2pdiloco.models.probes import measure_footprint, probe_logits
from p2pdiloco.models.run_model import rebuild_model, set_weights
from p2pdiloco.models.skeleton import load_skeleton
from p2pdiloco.optim.fragment_state import genesis
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.replica import replica_of
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.genesis import TensorLayout
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.option_checks import require_suitable
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.provision.child_calls import FirstStatesRequest
from p2pdiloco_daemon.member.provision.first_states_process import write_first_states
from p2pdiloco_daemon.owner.preflight import draft_check
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.owner.preflight.model_placement import load_to_evaluate, place_for_evaluation
from p2pdiloco_daemon.storage.genesis_states import built_path, genesis_anchors
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.workflows.export.generate import Sampler

BASE, FIRST, LORA = Path("base"), Path("first"), AdapterSpec(alpha=256.0)


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_chats(Path("chats.jsonl"))


def start(adapter: AdapterSpec | None) -> tuple[Task, str]:
    """The run of the checkpoint in BASE, and the warnings of `check`."""
    data = DataSpec(source="files", paths=("chats.jsonl",))
    draft = with_defaults(fine_tuning("a", str(BASE), data, adapter, 128))
    # The rounding of a merged adapter is close to the tolerance, and depends on its weights.
    inner = {"batch_size": 2} | ({"betas": (0.7, 0.95)} if adapter else {})
    draft = draft.model_copy(update={"inner": draft.inner.model_copy(update=inner)})
    checked = draft_check.try_draft(CheckRequest(draft=draft, directory=FIRST))
    task = open_task(draft.with_genesis(checked.genesis), RunFiles.in_directory(FIRST))
    return task, "\n".join(checked.report.warnings)


def train(task: Task, precision: Precision = "float32") -> tuple[list[np.ndarray], torch.Tensor]:
    """The fragments and the logits after a few steps, which must have changed the model."""
    model = task.model(precision)
    set_weights(model, task.spec, genesis_anchors(FIRST, task.spec))
    before = probe_logits(model)
    learner = task.trainer(model, "node", "cpu", Fit(precision, 2, gradient_checkpointing=True))
    assert all(learner.step().tokens for _ in range(3))
    anchors = [np.empty(fragment.size, np.float32) for fragment in learner.fragments]
    for p, anchor in enumerate(anchors):
        learner.read_fragment(p, anchor)
    logits = probe_logits(model)
    assert not torch.allclose(logits, before, atol=1e-4)
    return anchors, logits


def require_faithful_exports(task: Task) -> None:
    """An adapter is tried on the whole checkpoint, towers included."""
    anchors, logits = train(task)
    task.export(anchors, Path("merged"))
    torch.testing.assert_close(probe_logits(load_checkpoint("merged")), logits)
    if task.spec.adapter:
        task.export(anchors, Path("adapter"), adapter_only=True)
        whole = auto_class(load_config(str(BASE))).from_pretrained(BASE)
        PeftModel.from_pretrained(whole, "adapter", is_trainable=True)
        assert set(parameter_shapes(whole)) >= set(names(task))
        assert not any("vis" in name for name in parameter_shapes(whole))
        torch.testing.assert_close(probe_logits(whole), logits)


def names(task: Task) -> list[str]:
    return task.spec.genesis.tensor_names


def adapted(task: Task) -> set[str]:
    return {name.partition(".lora_")[0].rpartition(".")[2] for name in names(task)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "adapter"),
    [
        exhaustive("mistral3", None, id="mistral3-whole"),
        pytest.param("gemma4", LORA, id="gemma4-lora"),
        *(exhaustive(kind, None, id=f"{kind}-whole") for kind in ("gemma4", "llama4", "qwen4_moe")),
        *(exhaustive(kind, LORA, id=f"{kind}-lora") for kind in WITH_TOWERS if kind != "gemma4"),
    ],
)
def test_a_model_with_a_tower_trains_its_text_model(kind: str, adapter: AdapterSpec | None) -> None:
    write_checkpoint(BASE, model_with_tower(kind))
    task, warnings = start(adapter)
    assert "vis" in warnings
    assert not any("vis" in name or "projector" in name for name in names(task))
    assert not (adapter and any("indexer" in name for name in names(task)))
    require_faithful_exports(task)
    for export in ("merged", "adapter") if adapter else ("merged",):
        Sampler(Path(export), 2, seed=0).continue_text("How")


@pytest.mark.slow
@pytest.mark.parametrize("kind", exhaustive_but(TEXT_MODELS, "gpt_oss"))
def test_the_default_targets_fit_any_architecture(kind: str) -> None:
    write_checkpoint(BASE, tiny_model(kind, **TEXT_MODELS[kind]))
    task, _ = start(LORA)
    assert ("experts" in adapted(task)) == (kind in ("qwen3_moe", "gpt_oss", "phimoe"))
    require_faithful_exports(task)


@pytest.mark.parametrize("kind", ["qwen3_moe", exhaustive("mistral3")])
def test_a_member_builds_the_signed_first_states_from_the_checkpoint(kind: str) -> None:
    is_text = kind in TEXT_MODELS
    write_checkpoint(
        BASE, tiny_model(kind, **TEXT_MODELS[kind]) if is_text else model_with_tower(kind)
    )
    task, _ = start(None)
    shutil.copytree(BASE, task.files.base)
    assert write_first_states(FirstStatesRequest(task.spec, task.files.root)) == []

    tensors = load_file(path := task.files.base / "model.safetensors")
    tensors[next(name for name in tensors if "embed_tokens" in name)][0] += 1
    save_file(tensors, path)
    assert write_first_states(FirstStatesRequest(task.spec, task.files.root)) == [0]
    assert [built_path(FIRST, p).exists() for p in (0, 1)] == [False, True]


@pytest.mark.exhaustive
def test_dropout_leaves_the_experts_out_and_says_so() -> None:
    options = TEXT_MODELS["qwen3_moe"] | {"mlp_only_layers": [0]}
    write_checkpoint(BASE, tiny_model("qwen3_moe", **options))
    task, warnings = start(LORA.model_copy(update={"dropout": 0.1}))
    assert "experts are not adapted" in warnings and "experts" not in adapted(task)
    require_faithful_exports(task)


@pytest.mark.exhaustive
def test_experts_can_be_named_as_a_target() -> None:
    write_checkpoint(BASE, tiny_model("qwen3_moe", **TEXT_MODELS["qwen3_moe"]))
    with pytest.raises(UserError, match=r"'up_proj' cannot be adapted.*choose from.*experts"):
        start(AdapterSpec(targets=("up_proj",)))
    require_faithful_exports(start(LORA.model_copy(update={"targets": ("experts",)}))[0])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings=True`")
@pytest.mark.parametrize(("is_tied", "freeze_a"), [exhaustive(False, True), (True, False)])
def test_the_embedding_and_the_head_take_an_adapter(is_tied: bool, freeze_a: bool) -> None:
    write_checkpoint(BASE, tiny_model("gemma3_text", head_dim=32, tie_word_embeddings=is_tied))
    targets = ("q_proj", "v_proj", "embed_tokens", "lm_head")
    task, warnings = start(LORA.model_copy(update={"targets": targets, "freeze_a": freeze_a}))
    assert (adapted(task), "tied embedding" in warnings) == (set(targets), is_tied)
    assert any("lora_embedding_B" in name for name in names(task)) != freeze_a
    require_faithful_exports(task)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "adapter"),
    [
        ("gemma3", None),
        exhaustive("gemma3", LORA),
        exhaustive("qwen3_5", LORA),
        exhaustive("bamba", LORA),
    ],
)
def test_a_run_of_an_earlier_release_keeps_its_tensors(
    kind: str, adapter: AdapterSpec | None
) -> None:
    """Those built AutoModelForCausalLM, and adapted all its linear layers."""
    has_tower = kind in WITH_TOWERS
    original = model_with_tower(kind) if has_tower else tiny_model(kind, **TEXT_MODELS[kind])
    write_checkpoint(BASE, original)
    new, _ = start(adapter)
    earlier = AutoModelForCausalLM.from_pretrained(BASE)
    if adapter:
        get_peft_model(earlier, LoraConfig(target_modules="all-linear"))
    shapes = parameter_shapes(earlier)
    tensors = tuple(TensorLayout(name=name, shape=shape) for name, shape in shapes.items())
    signed = new.spec.genesis.model_copy(
        update={"tensors": tensors, "config": config_table(earlier)}
    )
    task = open_task(new.spec.model_copy(update={"genesis": signed}), new.files)
    assert set(names(task)) != set(names(new))
    assert parameter_shapes(task.model()) == shapes


def write_in_4_bits(model: PreTrainedModel) -> torch.Tensor:
    """Returns the logits of the rounded weights."""
    write_checkpoint(BASE, model).rename("original")
    settings = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    packed = type(model).from_pretrained("original", quantization_config=settings, device_map="cpu")
    write_checkpoint(BASE, packed)
    shutil.rmtree("original")
    return probe_logits(load_checkpoint(str(BASE), "4bit"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llama", exhaustive("gpt2"), exhaustive("mistral3")])
def test_a_base_in_4_bits_is_the_same_model_in_every_precision(kind: str) -> None:
    logits = write_in_4_bits(model_with_tower(kind) if kind in WITH_TOWERS else tiny_model(kind))
    task, _ = start(LORA)
    torch.testing.assert_close(probe_logits(task.model()), logits)
    assert smallest_fit(task.spec, Preferences()).precision == "4bit"
    anchors, trained = train(task, "4bit")
    task.export(anchors, Path("merged"))
    assert "quantization_config" not in Path("merged/config.json").read_text()
    torch.testing.assert_close(probe_logits(load_checkpoint("merged")), trained)
    sharded = NodeOptions(flags=JoinOptions(), compute=ComputeOptions(shard=True))
    with pytest.raises(UserError, match="--shard cannot split; add --precision bf16"):
        require_suitable(sharded, task.spec)


@pytest.mark.parametrize("stored", [torch.bfloat16, torch.float16, torch.float32])
def test_a_base_in_4_bits_unpacks_to_one_type_whatever_its_other_tensors_have(
    stored: torch.dtype,
) -> None:
    logits = write_in_4_bits(tiny_model().to(stored))
    for precision in ("float32", "bf16", "fp16"):
        model = load_checkpoint(str(BASE), precision)
        assert {each.dtype for each in model.parameters()} == {float_type(precision)}
        torch.testing.assert_close(probe_logits(model), logits, atol=0.02, rtol=0)


@pytest.mark.slow
def test_the_footprint_of_a_base_in_4_bits_counts_its_values() -> None:
    write_in_4_bits(model := tiny_model())
    task = start(LORA)[0]
    signed, packed = task.spec.footprint, measure_footprint(task.model("4bit"), 1)
    assert signed.num_frozen_parameters == packed.num_frozen_parameters == model.num_parameters()
    assert signed.num_quantizable_parameters == packed.num_quantizable_parameters
    assert stored_precision(task.spec) == "4bit"


def test_the_footprint_of_adapted_experts_is_what_a_long_example_keeps() -> None:
    options = TEXT_MODELS["qwen3_moe"] | {"num_experts": 64}
    add_adapter(model := tiny_model("qwen3_moe", **options), LORA, seed=0)
    with probes._counting_activations(model) as kept:
        model(input_ids=torch.arange(128)[None], use_cache=False)
    signed = measure_footprint(model, 128, keeps_logits=False).activation_bytes_per_token
    assert 128 * signed == pytest.approx(4 * sum(kept.values()), rel=0.1)


def signed_facts(model: PreTrainedModel) -> tuple:
    add_adapter(model, LORA, seed=0)
    values = {name: each.tolist() for name, each in trained_parameters(model).items()}
    settings = config_table(model), model.generation_config.to_json_string()
    return values, settings, measure_footprint(model, 1)


def write_head_too(is_equal: bool) -> None:
    write_checkpoint(BASE, tiny_model(tie_word_embeddings=True))
    tensors = {name: each.clone() for name, each in load_file(BASE / "model.safetensors").items()}
    head = tensors["model.embed_tokens.weight"] + (not is_equal)
    save_file(tensors | {"lm_head.weight": head}, BASE / "model.safetensors", {"format": "pt"})


def write_in_shards() -> None:
    tiny_model().to(torch.bfloat16).save_pretrained(BASE, max_shard_size=50_000)
    (BASE / "generation_config.json").unlink()


WRITERS = {
    **{k: lambda k=k: write_checkpoint(BASE, tiny_model(k, **TEXT_MODELS[k])) for k in TEXT_MODELS},
    **{k: lambda k=k: write_checkpoint(BASE, model_with_tower(k)) for k in WITH_TOWERS},
    "4 bits": lambda: write_in_4_bits(tiny_model("gpt2")),
    "4 bits with a tower": lambda: write_in_4_bits(model_with_tower("mistral3")),
    "tied and stored twice": lambda: write_head_too(is_equal=True),
    "tied in its config only": lambda: write_head_too(is_equal=False),
    "shards in bf16": write_in_shards,
}


@pytest.mark.parametrize(
    "kind",
    exhaustive_but(
        WRITERS,
        "qwen3_moe",
        "4 bits",
        "tied and stored twice",
        "tied in its config only",
        "shards in bf16",
    ),
)
def test_a_skeleton_gives_a_run_what_the_loaded_checkpoint_would(kind: str) -> None:
    WRITERS[kind]()
    expected, warnings = [], []
    loaded = load_checkpoint(str(BASE), warn=expected.append)
    assert signed_facts(load_skeleton(str(BASE), warnings.append)) == signed_facts(loaded)
    assert warnings == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "dtype"),
    [
        ("phi3", torch.bfloat16),
        *(exhaustive(kind, torch.bfloat16) for kind in ("mamba", "falcon_h1", "qwen3_moe")),
        *(exhaustive(kind, torch.float16) for kind in ("gpt2", "falcon", "gpt_oss")),
    ],
    ids=str,
)
def test_a_base_in_16_bits_is_held_so_and_exported_as_exactly_as_in_float32(
    kind: str, dtype: torch.dtype
) -> None:
    write_checkpoint(BASE, tiny_model(kind, **TEXT_MODELS[kind]).to(dtype))
    task, _ = start(LORA)
    anchors, _ = train(task)
    lean, exact = (
        load_to_evaluate(task, place_for_evaluation(task.spec)),
        rebuild_model(task.spec, task.files),
    )
    for model in (lean, exact.model):
        set_weights(model, task.spec, anchors)
    assert lean.get_memory_footprint() < 0.8 * exact.model.get_memory_footprint()
    assert torch.equal(*(m.get_input_embeddings().weight.float() for m in (lean, exact.model)))
    expected = task.score(exact.model).nats_per_token
    share = 1e-2 if "experts" in adapted(task) else 1e-6  # those compute in 16 bits
    assert task.score(lean).nats_per_token == pytest.approx(expected, share)
    task.export(anchors, Path("merged"))
    exported, merged = load_checkpoint("merged"), exact.adapter.merge_and_unload()
    torch.testing.assert_close(exported.state_dict(), merged.state_dict(), rtol=0, atol=0)


@pytest.mark.slow
def test_a_checkpoint_in_4_bits_trains_whole_from_its_rounded_weights() -> None:
    write_in_4_bits(tiny_model())
    task, warnings = start(None)
    assert "from the rounded weights" in warnings
    require_faithful_exports(task)


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"quantization_config": {"quant_method": "mxfp4"}}, r"MXFP4.*Mxfp4Config\(dequantize"),
        ({"quantization_config": {"quant_method": "fp8"}}, "FP8.*copy in BF16"),
        ({"quantization_config": {"quant_method": "awq", "bits": 4}}, "AWQ.*made from"),
        ({"quantization_config": {"load_in_8bit": True}}, "8 bits of bitsandbytes"),
        ({"quantization": {"group_size": 64, "bits": 4}}, "MLX.*made from"),
    ],
)
def test_another_quantization_is_called_by_its_name(keys: dict, cause: str) -> None:
    BASE.mkdir()
    (BASE / "config.json").write_text(json.dumps({"model_type": "llama"} | keys))
    with pytest.raises(UserError, match=cause):
        load_config(str(BASE))


POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n"


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("model-00002-of-00002.safetensors", POINTER, "LFS pointer in place of model-0.*lfs pull"),
        ("tokenizer.json", POINTER, "LFS pointer in place of tokenizer.json"),
        ("small-Q4_K_M.gguf", "GGUF", "in GGUF"),
        ("consolidated.safetensors", "", "Mistral's or Meta's"),
        ("pytorch_model.bin", "", "pickled"),
        ("model.safetensors", "cut short", "damaged or incomplete"),
        ("adapter_config.json", '{"base_model_name_or_path": "a/b"}', "adapter.*its base 'a/b'"),
    ],
)
def test_other_files_are_called_by_their_name(name: str, content: str, cause: str) -> None:
    tiny_model().config.save_pretrained(BASE)
    (BASE / name).write_text(content)
    for load in (load_checkpoint, load_skeleton):
        with pytest.raises(UserError, match=cause):
            load(str(BASE), warn=print)


def test_other_formats_beside_the_weights_do_no_harm() -> None:
    assert objection_to_files(["model.safetensors", "small.gguf", "consolidated.pth"]) is None


@pytest.mark.slow
@pytest.mark.parametrize("wire", [exhaustive("int8"), "sparse"])
def test_a_fragment_that_never_changes_is_merged_like_any_other(wire: str) -> None:
    write_checkpoint(BASE)
    spec = start(None)[0].spec
    spec = spec.model_copy(update={"sync": spec.sync.model_copy(update={"wire": wire})})
    replica, anchor = replica_of(spec, fragments_of(spec)), genesis_anchors(FIRST, spec)[0]
    replica.put(genesis(0, anchor, spec.rounds.stores_momentum))
    if wire == "sparse":
        payload = replica.encode_with_error(0, 0, anchor, None).payload
    else:
        payload = replica.encode_outer_gradient(0, 0, anchor)
    merged = replica.merge(0, [(replica.check_contribution(0, payload), 1.0)] * 2)
    assert np.array_equal(replica.apply(0, 1, merged, spec.sync.inner_steps).anchor, anchor)
