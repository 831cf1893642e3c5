"""An export is the checkpoint with new weights, also at a member who never had that checkpoint."""

import json
import re
import shutil
from collections.abc import Callable
from itertools import filterfalse
from pathlib import Path
from zipfile import ZipFile

import pytest
import torch
import transformers
from costly_cases import exhaustive, exhaustive_but
from exporting import Member, as_of_transformers_4, edit_json, json_in, small_files, tensors_in
from huggingface_hub import ModelCard
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save_file
from tiny_checkpoint import SIZES, TEMPLATE, tiny_model, write_chats, write_checkpoint
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedModel

import p2pdiloco
from p2pdiloco.errors import UserError
from p2pdiloco.export.origin import keep_origin
from p2pdiloco.files.model_files import is_model_file
from p2pdiloco.models.probes import probe_logits
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, GenesisSpec, ModelSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.signed import canonical_bytes
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    MemberEntry,
    MembersFile,
    write_members,
)
from p2pdiloco_daemon.upgrade.run_files import upgrade_run_files
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

CHATS = DataSpec(source="files", paths=("chats.jsonl",))
BASE = Path("base")
LORA = AdapterSpec(targets=("q_proj", "v_proj"))


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_chats(Path("chats.jsonl"))


def member_of(adapter: AdapterSpec | None, data: DataSpec = CHATS) -> Member:
    return Member(with_defaults(fine_tuning("a", "base", data, adapter, 128)), Path.cwd())


def assert_computes_what_was_trained(member: Member, folder: Path) -> None:
    model = member.task.model()
    set_weights(model, member.spec, member.anchors)
    exported = AutoModelForCausalLM.from_pretrained(folder)
    torch.testing.assert_close(probe_logits(exported), probe_logits(model))


def sharded_in_bf16() -> None:
    write_checkpoint(BASE)
    (BASE / "model.safetensors").unlink()
    tiny_model(tie_word_embeddings=True).bfloat16().save_pretrained(BASE, max_shard_size="60KB")
    as_of_transformers_4(BASE)


def without_prefix_and_with_masks() -> None:
    write_checkpoint(BASE, tiny_model("gpt2"))
    tensors = {n.removeprefix("transformer."): t for (_, n), t in tensors_in(BASE).items()}
    save_file(tensors | {"h.0.attn.bias": torch.ones(4, 4)}, BASE / "model.safetensors")


def with_experts() -> None:
    write_checkpoint(BASE, tiny_model("mixtral", num_local_experts=3))


def with_a_vision_tower() -> None:
    layers = {"layer_types": ["linear_attention", "full_attention"], "head_dim": 16}
    heads = {"linear_num_key_heads": 2, "linear_num_value_heads": 2}
    heads |= {"linear_key_head_dim": 16, "linear_value_head_dim": 16}
    tower = {"depth": 1, "hidden_size": 32, "intermediate_size": 32, "num_heads": 2}
    config = transformers.Qwen3_5Config(
        text_config=SIZES | layers | heads, vision_config=tower | {"out_hidden_size": 64}
    )
    torch.manual_seed(0)
    write_checkpoint(BASE, transformers.Qwen3_5ForConditionalGeneration(config))


CHECKPOINTS: list[Callable[[], None]] = [
    sharded_in_bf16,
    without_prefix_and_with_masks,
    with_experts,
    with_a_vision_tower,
]


@pytest.mark.slow
@pytest.mark.parametrize("adapter", [None, AdapterSpec()], ids=["whole", "lora"])
@pytest.mark.parametrize("write", exhaustive_but(CHECKPOINTS, sharded_in_bf16))
def test_tensors_keep_their_files_names_and_bytes_until_they_are_trained(
    write: Callable[[], None], adapter: AdapterSpec | None
) -> None:
    write()
    before, member = tensors_in(BASE), member_of(adapter)
    shutil.rmtree(BASE)
    torch.testing.assert_close(tensors_in(member.export("first")), before, rtol=0, atol=0)
    member.train()
    after = tensors_in(out := member.export())
    assert after.keys() == before.keys()
    assert all(torch.equal(after[key], before[key]) for key in before if "visual" in key[1])
    assert_computes_what_was_trained(member, out)


@pytest.mark.slow
@pytest.mark.parametrize("adapter", [None, LORA], ids=["whole", "lora"])
def test_the_other_files_are_kept_byte_for_byte(adapter: AdapterSpec | None) -> None:
    as_of_transformers_4(write_checkpoint(BASE))
    (BASE / "additional_chat_templates").mkdir()
    (BASE / "additional_chat_templates" / "rag.jinja").write_text(TEMPLATE)
    (BASE / "chat_template.jinja").write_text(TEMPLATE)
    before, member = small_files(BASE), member_of(adapter)
    shutil.rmtree(BASE)
    member.train()
    assert small_files(member.export()) == before
    if adapter:
        beside = small_files(member.export("adapter", adapter_only=True))
        assert before.items() - beside.items() == {("config.json", before["config.json"])}


def test_a_base_in_4_bits_is_exported_unpacked() -> None:
    packing = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    plain = tensors_in(write_checkpoint(Path("plain")))
    packed = AutoModelForCausalLM.from_pretrained("plain", quantization_config=packing)
    write_checkpoint(BASE, packed)
    (member := member_of(LORA)).train()
    out = member.export()
    assert tensors_in(out).keys() == plain.keys()
    assert_computes_what_was_trained(member, out)


def test_only_the_type_changes_in_the_config_and_bf16_halves_the_size() -> None:
    before = json_in(as_of_transformers_4(write_checkpoint(BASE)) / "config.json")
    out = member_of(LORA).export(precision="bf16")
    assert json_in(out / "config.json") == before | {"torch_dtype": "bfloat16"}
    assert {tensor.dtype for tensor in tensors_in(out).values()} == {torch.bfloat16}


STRAYS = [
    *("run.key", ".env", "pytorch_model.bin", "trainer_state.json", "notes.txt", "train.jsonl"),
    *("credentials.json", "cloud_config.json", "wandb/config.json", "tokenizer_notes.txt"),
    *(
        "vocab_of_clients.csv",
        "churn.model",
        "hr_policy.md",
        "LICENSE_KEY.txt",
        "notice_to_bob.txt",
    ),
    *("private_readme.md", "modeling_ideas.py", "additional_chat_templates/todo.txt"),
]
OWN = [
    *("LICENSE-APACHE-2.0", "Notice.txt", "USE_POLICY.md", "Tongyi Qianwen LICENSE AGREEMENT"),
    *("tokenizer.model.v3", "qwen.tiktoken", "video_preprocessor_config.json", "merges.txt"),
]


def test_only_the_models_own_files_go_to_members_and_into_exports() -> None:
    write_checkpoint(BASE)
    for name in STRAYS:
        (BASE / name).parent.mkdir(exist_ok=True)
        (BASE / name).write_text("Private words.")
    (BASE / "NOTICE").symlink_to("credentials.json")
    edit_json(BASE / "config.json", lambda table: table.update(_name_or_path="/home/ada/base"))
    member = member_of(LORA)
    assert any("stay in its folder: LICENSE_KEY.txt" in warning for warning in member.warnings)
    with ZipFile(member.task.files.model / "origin.zip", "a") as archive:
        assert not {*STRAYS, "NOTICE"} & set(archive.namelist())
        archive.writestr("notes.txt", "Private words.")  # as in a run that 0.8.0 has signed
    for out in (member.export(), member.export("adapter", adapter_only=True)):
        contents = b"".join(path.read_bytes() for path in out.rglob("*") if path.is_file())
        assert b"Private words." not in contents and b"/home/ada" not in contents


def test_the_models_own_files_are_sent_even_if_git_ignores_them() -> None:
    write_checkpoint(BASE)
    (BASE / ".gitignore").write_text("*")
    for name in (*OWN, "configuration_own.py"):
        (BASE / name).write_text("Its own.")
    (BASE / "modeling_own.py").write_text("from .configuration_own import Config")
    edit_json(BASE / "config.json", lambda table: table.update(auto_map={"A": "modeling_own.A"}))
    files = RunFiles.in_directory(Path("run"))
    keep_origin(str(BASE), files, None, pytest.fail)
    with ZipFile(files.model / "origin.zip") as archive:
        left_out = {path.name for path in BASE.iterdir()} - set(archive.namelist())
    assert left_out == {".gitignore", "model.safetensors"}


def test_the_vocabulary_of_every_tokenizer_in_transformers_is_a_models_own_file() -> None:
    sources = Path(transformers.__file__).parent.glob("models/*/tokenization_*.py")
    tables = (re.findall(r"VOCAB_FILES_NAMES = {[^}]*}", each.read_text()) for each in sources)
    names = set(re.findall(r': "([^"]+)"', str(list(tables))))
    assert "spiece.model" in names and sorted(filterfalse(is_model_file, names)) == []


def test_the_template_of_the_run_replaces_that_of_the_checkpoint_everywhere() -> None:
    as_of_transformers_4(write_checkpoint(BASE))
    Path("own.jinja").write_text(own := TEMPLATE.replace("\n", ":"))
    out = member_of(LORA, CHATS.model_copy(update={"chat_template": "own.jinja"})).export()
    assert json_in(out / "tokenizer_config.json")["chat_template"] == own
    assert AutoTokenizer.from_pretrained(out).chat_template == own


def test_a_new_model_has_the_keys_that_older_readers_need() -> None:
    write_checkpoint(BASE)
    rope = {"rope_type": "linear", "factor": 2.0}
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
    config = SIZES | experts | {"rope_parameters": rope | {"rope_theta": 5e5}}
    data = CHATS.model_copy(update={"tokenizer": "base"})
    model = ModelSpec(config=config | {"model_type": "qwen3_moe"})
    member = Member(RunSpec(name="a", model=model, data=data), Path.cwd())
    written = json_in((out := member.export()) / "config.json")
    assert (written["rope_theta"], written["rope_scaling"]) == (5e5, rope)
    assert (written["torch_dtype"], written["num_experts"]) == ("float32", 4)
    tokenizer = json_in(out / "tokenizer_config.json")
    assert tokenizer["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert tokenizer["chat_template"] == TEMPLATE
    assert_computes_what_was_trained(member, out)


@pytest.mark.slow
@pytest.mark.parametrize("adapter", [None, LORA], ids=["whole", "lora"])
def test_a_run_signed_without_its_origin_exports_the_older_keys(
    adapter: AdapterSpec | None,
) -> None:
    as_of_transformers_4(write_checkpoint(BASE))
    member = member_of(adapter)
    shutil.rmtree(BASE)
    files, values = member.task.files, json.loads(canonical_bytes(member.spec))
    manifest = values["genesis"]["manifest"]
    manifest["files"] = [file for file in manifest["files"] if file["name"] != "model/origin.zip"]
    (files.model / "origin.zip").unlink()

    (added := Path("added")).mkdir()
    values = upgrade_run_files(values, files.root, added, for_training=False)
    shutil.copytree(added, files.root, dirs_exist_ok=True)
    genesis = GenesisSpec.model_validate_json(json.dumps(values["genesis"]))
    member.task = open_task(member.spec.with_genesis(genesis), files)
    out = member.export()
    assert json_in(out / "config.json")["rope_theta"] == 5e5
    assert json_in(out / "tokenizer_config.json")["chat_template"] == TEMPLATE
    assert json_in(out / "generation_config.json")["top_k"] == 7
    assert_computes_what_was_trained(member, out)


def test_the_card_has_the_facts_and_only_the_members_who_agreed() -> None:
    as_of_transformers_4(write_checkpoint(BASE))
    data = DataSpec(source="files", paths=(str(Path("chats.jsonl").absolute()),))
    member = Member(fine_tuning("chats", str(BASE.absolute()), data, LORA, 128), Path.cwd())
    members = (
        MemberEntry(peer="p1", name="anna", wants_credit=True, tokens_merged=5),
        MemberEntry(peer="p2", name="bert", invite_name="cousin", tokens_merged=5),
        MemberEntry(peer="p3", name="idle", wants_credit=True),
    )
    write_members(member.directory, MembersFile(members=members))
    export_checkpoint(member.directory, Path("out"))
    card, model = ModelCard.load("out/README.md"), member.task.model()
    set_weights(model, member.spec, member.anchors)
    loss = f"{member.task.score(model).nats_per_token:.4f} nats"
    for fact in ("the owner's files", "adapter.rank = 8", "Tokens:** 0", loss, "`anna`"):
        assert fact in card.text
    private = ("bert", "cousin", "idle", "chats", str(Path.cwd()))
    assert not any(word in card.content for word in private)
    assert (card.data.license, card.data.library_name) == ("mit", "transformers")
    assert Path("out/BASE_README.md").read_bytes() == (BASE / "README.md").read_bytes()


def attached(model: torch.nn.Module) -> Member:
    p2pdiloco.new_run(model, "run.toml")
    return Member(read_spec_file(Path("run.toml")), Path.cwd())


def loaded(**options: object) -> PreTrainedModel:
    return AutoModelForCausalLM.from_pretrained(BASE, **options)


def test_an_attached_model_gets_the_files_of_its_checkpoint_and_the_changes_of_its_script() -> None:
    before = small_files(as_of_transformers_4(write_checkpoint(BASE)))
    (BASE / "notes.txt").write_text("mine")
    model = loaded(use_cache=False)
    model.resize_token_embeddings(330, mean_resizing=False)
    member, config = attached(model), json_in(BASE / "config.json")
    shutil.rmtree(BASE)
    after = small_files(out := member.export())
    assert {name for name, _ in before.items() ^ after.items()} == {"config.json"}
    assert json_in(out / "config.json") == config | {"vocab_size": 330}
    assert "resized the vocabulary" in member.warnings[0]
    model.load_state_dict(load_file(out / "model.safetensors"))


def test_frozen_tensors_come_from_the_checkpoint_or_are_said_to_be_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("p2pdiloco.models.attached.CARRIED_BYTES_MAX", 0)
    model = AutoModelForCausalLM.from_pretrained(write_checkpoint(BASE))
    model.model.embed_tokens.requires_grad_(False)
    member = attached(model)
    torch.testing.assert_close(tensors_in(member.export()), tensors_in(BASE))
    write_checkpoint(BASE, tiny_model(initializer_range=0.5))
    assert not (member.export("later") / "config.json").exists()
    assert "does not carry 1 frozen tensors" in member.warnings[0]


@pytest.mark.parametrize("write", [with_experts, with_a_vision_tower])
def test_an_attached_model_with_other_names_is_also_written_as_its_checkpoint(
    write: Callable[[], None],
) -> None:
    write()
    member, before = attached(model := loaded()), tensors_in(BASE)
    config = json_in(BASE / "config.json")
    shutil.rmtree(BASE)
    model.load_state_dict(load_file((out := member.export()) / "model.safetensors"))
    torch.testing.assert_close(tensors_in(out / "checkpoint"), before)
    assert json_in(out / "checkpoint" / "config.json") == config


def test_the_adapter_of_an_attached_model_loads_with_peft() -> None:
    edit_json(write_checkpoint(BASE) / "config.json", lambda config: config.update(own_key=1))
    config = LoraConfig(target_modules=["q_proj"], modules_to_save=["norm"], use_dora=True)
    member = attached(model := get_peft_model(loaded(), config))
    member.train()
    model.load_state_dict(load_file(member.export("plain") / "model.safetensors"))
    out = member.export(adapter_only=True)
    assert (out / "tokenizer.json").exists() and not member.warnings
    again = PeftModel.from_pretrained(loaded(), out)
    torch.testing.assert_close(probe_logits(again), probe_logits(model))
    assert not torch.allclose(probe_logits(again), probe_logits(loaded()), atol=1e-4)


def test_an_attached_model_without_an_adapter_exports_none() -> None:
    member = attached(torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(4))))
    with pytest.raises(UserError, match="attached no PeftModel"):
        export_checkpoint(member.directory, Path("out"), adapter_only=True)
    export_checkpoint(member.directory, Path("out"))
    assert sorted(path.name for path in Path("out").iterdir()) == ["README.md", "model.safetensors"]


def test_a_gguf_file_is_said_to_lack_what_was_trained_outside_the_adapter() -> None:
    write_checkpoint(BASE)
    model = get_peft_model(loaded(), LoraConfig(target_modules=["q_proj"]))
    model.get_base_model().model.norm.requires_grad_(True)
    exported = export_checkpoint(attached(model).directory, Path("out"), gguf="f16")
    assert "1 tensors outside the adapter" in exported.warnings[0]


def test_a_member_unpacks_only_the_files_that_an_owner_would_have_packed() -> None:
    before, member = small_files(write_checkpoint(BASE)), member_of(LORA)
    with ZipFile(member.task.files.model / "origin.zip", "a") as archive:
        for name in ("/.git/config", "/.env", "sub/notes.txt", "pytorch_model.bin"):
            archive.writestr(name, "foreign")
    assert small_files(member.export()).keys() == before.keys()


@pytest.mark.filterwarnings("ignore:Found missing adapter keys")
def test_an_adapter_of_a_model_without_a_head_is_refused_as_gguf() -> None:
    model = transformers.AutoModel.from_pretrained(write_checkpoint(BASE))
    member = attached(get_peft_model(model, LoraConfig(target_modules=["q_proj"])))
    with pytest.raises(UserError, match="not for a model that generates"):
        export_checkpoint(member.directory, Path("out"), gguf="f16")


@pytest.mark.slow
@pytest.mark.parametrize(
    "form", ["merged", exhaustive("adapter"), exhaustive("adapter merged by new")]
)
def test_every_round_keeps_the_terms_of_the_original_checkpoint(form: str) -> None:
    write_checkpoint(BASE)
    for name in ("README.md", "USE_POLICY.md"):
        (BASE / name).write_text("Name the Example Institute.")
    for model, out in (("base", "one"), ("one", "two"), ("two", "three")):
        adapter = "none" if form.endswith("new") and out == "three" else "lora"
        words = f"new {out}-run/{out}.toml --model {model} --data chats.jsonl --adapter {adapter}"
        assert main(words.split()) == 0
        draft = with_defaults(read_spec_file(Path(f"{out}-run/{out}.toml")))
        node = Member(draft, Path(f"{out}-run").absolute()).directory
        is_adapter = form != "merged" and out == "two"
        export_checkpoint(node, Path(out), adapter_only=is_adapter, evaluates=False)
    assert all("Institute" in Path(out, n).read_text() for n in ("BASE_README.md", "USE_POLICY.md"))
    assert Path(out, "BASE_2_README.md").read_text() == Path("one/README.md").read_text()
