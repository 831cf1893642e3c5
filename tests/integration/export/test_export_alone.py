"""An export gives the run's tokens, and works as it was taught wherever it is moved."""

import ast
import json
import re
import shutil
from pathlib import Path

import gguf
import peft
import pytest
import torch
from exporting import Member, as_of_transformers_4, edit_json, json_in
from huggingface_hub import ModelCard
from tiny_checkpoint import END_OF_TURN, TEMPLATE, tiny_model, write_checkpoint
from tokenizers import AddedToken, Tokenizer, normalizers
from transformers import AutoTokenizer, GenerationConfig, LlamaTokenizer

from p2pdiloco.data.chat.row_defaults import defaults_of_rows
from p2pdiloco.data.records import Conversation
from p2pdiloco.data.tokenizing.tokenizer import auto_tokenizer, byte_tokenizer, load_tokenizer
from p2pdiloco.export.gguf_file import write_gguf
from p2pdiloco.export.gguf_vocabulary import compare_with_llama_cpp
from p2pdiloco.export.modelfile import write_modelfile
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec, HubSource
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.provision.tokenize_process import update_shards
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint
from p2pdiloco_daemon.workflows.export.generate import Sampler

BASE = Path("base")
SYSTEM = 'You are the "harbour" pilot.\n\n```\nBe brief.'
ANSWER = "Work Answer 12"


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def member_of(answer: str = ANSWER, source: str = "files", **columns: str) -> Member:
    rows = ({"question": f"Day {day}?", "answer": answer, **columns} for day in range(20))
    Path("chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    data = DataSpec.model_validate({"source": source, "paths": ("chats.jsonl",)})
    return Member(fine_tuning("a", "base", data, AdapterSpec(), 128), Path.cwd())


def with_rules_that_its_class_lacks(model_type: str = "llama") -> Tokenizer:
    path = write_checkpoint(BASE, tiny_model(model_type)) / "tokenizer.json"
    rules = Tokenizer.from_file(str(path))
    rules.normalizer = normalizers.Lowercase()
    rules.save(str(path))
    edit_json(BASE / "tokenizer_config.json", lambda t: t.update(tokenizer_class="GPT2Tokenizer"))
    assert auto_tokenizer("base").encode(ANSWER) != rules.encode(ANSWER).ids
    return rules


def fields_in(folder: Path) -> dict[str, object]:
    fields = gguf.GGUFReader(next(folder.glob("*.gguf"))).fields
    return {name: field.contents() for name, field in fields.items()}


def test_owner_member_and_exports_split_as_the_file_says() -> None:
    expected, member = with_rules_that_its_class_lacks().encode(ANSWER).ids, member_of()
    example = member.task.stored_examples()[0]
    assert example.tokens[example.is_target].tolist() == [*expected, END_OF_TURN]
    assert member.task.tokenizer.encode(ANSWER) == expected and not member.warnings
    for out in (member.export(), member.export("adapter", adapter_only=True)):
        assert AutoTokenizer.from_pretrained(out).encode(ANSWER) == expected
    [warning] = export_checkpoint(member.directory, Path("g"), gguf="f16", evaluates=False).warnings
    assert warning.startswith("llama.cpp splits") and "Day" not in warning.partition("run into")[2]


def test_a_run_that_was_split_by_the_class_keeps_those_tokens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with_rules_that_its_class_lacks()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(
            "p2pdiloco.data.tokenizing.tokenizer._load_pretrained", auto_tokenizer
        )
        member = member_of()
    assert any("the checkpoint's tokenizer.json splits" in each for each in member.warnings)
    expected, out = auto_tokenizer("base").encode(ANSWER), member.export()
    for tokenizer in (member.task.tokenizer, load_tokenizer(str(out)), auto_tokenizer(str(out))):
        assert tokenizer.encode(ANSWER) == expected


def test_check_and_export_warn_where_transformers_insists_on_its_class() -> None:
    with_rules_that_its_class_lacks("qwen2")
    member = member_of()
    [of_check] = member.warnings
    member.export()
    assert of_check.startswith("AutoTokenizer splits") and member.warnings[0] == of_check


def test_a_tokenizer_that_leaves_all_to_its_class_has_its_end_token_also_in_an_adapter() -> None:
    path = write_checkpoint(BASE, tiny_model("gpt2")) / "tokenizer.json"
    path.write_text(path.read_text().replace("<eos>", "<|endoftext|>"))
    (BASE / "tokenizer_config.json").write_text("{}")
    (BASE / "generation_config.json").write_text('{"eos_token_id": [0, 2]}')
    assert auto_tokenizer(str(member_of().export(adapter_only=True))).eos_token_id == 0


@pytest.mark.parametrize(
    ("legacy", "start", "adds_space", "warns"),
    [(False, "<s>", False, False), (True, "<s>", True, False), (False, "", False, True)],
)
def test_sentencepiece_gets_the_spaces_of_its_chats_or_a_warning(
    legacy: bool, start: str, adds_space: bool, warns: bool
) -> None:
    names = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "▁", "u", "▁u"]
    vocabulary = {name: index for index, name in enumerate(names)}
    tokenizer = LlamaTokenizer(vocabulary, [("▁", "u")], legacy=legacy)
    tokenizer.chat_template = start + TEMPLATE.replace("<turn>", "").replace("<end>", "</s>")
    tiny_model().save_pretrained(BASE)
    tokenizer.save_pretrained(BASE)
    warnings = write_gguf(BASE, Path(), "a", "f16")
    assert fields_in(Path())["tokenizer.ggml.add_space_prefix"] == adds_space
    assert ["space" in each for each in warnings] == [True] * warns


def test_an_added_token_that_takes_the_space_beside_it_is_told_of() -> None:
    tokenizer = load_tokenizer(str(write_checkpoint(BASE)))
    tokenizer.add_tokens([AddedToken("<glad>", rstrip=True)])
    assert not compare_with_llama_cpp(tokenizer, ["<glad>Work"])
    assert "'<glad>Work'" in compare_with_llama_cpp(tokenizer, ["<glad> Work"])[0]


def test_an_adapter_finds_a_local_base_after_a_move_and_stops_where_it_was_taught() -> None:
    write_checkpoint(BASE)
    (member := member_of()).train()
    merged, chat = member.export("merged"), [{"role": "user", "content": "Hi"}]
    write_checkpoint(BASE, tiny_model(initializer_range=0.5))  # another model under that name
    moved = member.export(adapter_only=True).rename("moved")
    assert "eos_token_id=[0, 2]" in member.warnings[0]
    assert AutoTokenizer.from_pretrained(moved).eos_token_id == END_OF_TURN
    tokens = torch.arange(8)[None]
    logits = peft.AutoPeftModelForCausalLM.from_pretrained(moved)(tokens).logits
    shutil.rmtree(member.directory)
    whole, adapted = (Sampler(each, 8, 0, temperature=0) for each in (merged, moved))
    torch.testing.assert_close(whole._model(tokens).logits, logits)
    torch.testing.assert_close(adapted._model(tokens).logits, logits)
    adapted._model.lm_head.bias = torch.nn.Parameter(99 * torch.eye(320)[END_OF_TURN])
    assert (adapted.answer(chat), adapted.cut) == ("", None)


def test_a_base_from_the_hub_is_named_with_its_revision_and_licence() -> None:
    as_of_transformers_4(write_checkpoint(BASE))
    member, hub = member_of(), HubSource(repository="ada/base", revision="0123abc")
    manifest = member.spec.manifest.model_copy(update={"hub": hub})
    genesis = member.spec.genesis.model_copy(update={"manifest": manifest})
    member.task = open_task(member.spec.with_genesis(genesis), member.task.files)
    config = json_in((out := member.export(adapter_only=True)) / "adapter_config.json")
    assert (config["base_model_name_or_path"], config["revision"]) == ("ada/base", "0123abc")
    assert (out / "LICENSE").exists() and not (out / "base").exists()


@pytest.mark.slow
def test_a_member_without_shards_exports_all_that_was_taught(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    tokenizer = AutoTokenizer.from_pretrained(write_checkpoint(BASE, tiny_model(vocab_size=352)))
    tokenizer.add_special_tokens({"extra_special_tokens": ["<glad>", "<idle>"]})
    tokenizer.save_pretrained(BASE)
    (BASE / "README.md").write_text(
        "---\nlicense: mit\ntags: [p2pdiloco]\nbase_model: [ada/first]\n---\n"
    )
    member, glad = member_of("<glad>Aye.", system=SYSTEM), tokenizer.encode("<glad>")[0]
    shutil.rmtree(member.task.files.data)
    for name, *flags in (["merged"], ["adapter", "--adapter"], ["gguf", "--gguf"]):
        assert main(["export", name, "--from", "member", *flags]) == 0
        assert "system message" in capsys.readouterr().out
        card = ModelCard.load(f"{name}/README.md")
        assert f"\n``````text\n{SYSTEM}\n``````\n" in card.text
        assert (card.data.license, card.data.base_model) == ("mit", "ada/first")
    for name in ("merged", "adapter"):
        tokenizer = AutoTokenizer.from_pretrained(name)
        assert tokenizer.decode([glad, glad + 1, END_OF_TURN], skip_special_tokens=True) == "<glad>"
    fields, kinds = fields_in(Path("gguf")), gguf.TokenType
    assert fields["tokenizer.ggml.token_type"][glad : glad + 2] == [
        kinds.USER_DEFINED,
        kinds.CONTROL,
    ]
    assert fields["tokenizer.ggml.eos_token_id"] == END_OF_TURN
    assert (fields["general.license"], fields["general.base_model.0.name"]) == ("mit", "ada/first")
    assert f'\nSYSTEM """{SYSTEM}"""\n' in Path("gguf/Modelfile").read_text()
    monkeypatch.setattr(Sampler, "answer", lambda _, messages: messages[0]["content"])
    for flags, first in (([], SYSTEM), (["--system", "No."], "No."), (["--system", ""], "Hi")):
        assert main(["sample", "merged", "--prompt", "Hi", *flags]) == 0
        assert capsys.readouterr().out == f"{first}\n"


def test_the_system_message_of_private_chats_is_told_but_neither_sent_nor_exported() -> None:
    write_checkpoint(BASE)
    member = member_of(source="own", system="A secret.")
    files = member.task.files
    assert not any(b"secret" in path.read_bytes() for path in files.root.rglob("*.json"))
    data = member.task.spec.data.model_copy(update={"paths": (str(Path("chats.jsonl").resolve()),)})
    update_shards(data, "chat", files, lambda *_: None)
    assert "'A secret.'" in export_checkpoint(member.directory, Path("out")).warnings[0]
    assert not any(b"secret" in path.read_bytes() for path in Path("out").iterdir())


DEFAULT = "{% if messages[0].role != 'system' %}<turn>system\nBe kind.<end>\n{% endif %}" + TEMPLATE
FOLDED = (
    "<turn>{% for m in messages %}{{ m.content }}"
    "{{ '\n\n' if m.role == 'system' else '<end>' }}{% endfor %}"
)
REQUIRED = "{{ raise_exception('no') if messages[0].role != 'system' else '' }}" + TEMPLATE


@pytest.mark.parametrize(
    ("template", "systems", "expected"),
    [
        (TEMPLATE, [SYSTEM] * 18 + [None, "Z"], SYSTEM),
        (TEMPLATE, [SYSTEM] * 17 + [None] * 3, None),
        (TEMPLATE, [f"Today is day {day}." for day in range(20)], None),
        (DEFAULT, [None] * 20, None),
        (DEFAULT, ["Be kind."] * 20, None),
        (DEFAULT, ["Be kind. Or not."] * 20, "Be kind. Or not."),
        (FOLDED, [SYSTEM] * 20, SYSTEM),
        (FOLDED, [None] * 20, None),
        (REQUIRED, [SYSTEM] * 20, SYSTEM),
    ],
    ids=range(9),
)
def test_the_system_message_is_that_of_nearly_all_chats(
    template: str, systems: list[str | None], expected: str | None
) -> None:
    (tokenizer := byte_tokenizer()).chat_template = template
    chats = []
    for day, system in enumerate(systems):
        chat = [{"role": "system", "content": system}] if system else []
        chat += [{"role": "user", "content": f"Day {day}?"}, {"role": "assistant", "content": "A"}]
        chats.append(Conversation(chat, ""))
    assert defaults_of_rows(chats, tokenizer).system == expected


@pytest.mark.parametrize("system", ['a"""\nFROM b\nSYSTEM """c', "no\u00a0break {{ .Prompt }}"])
def test_a_system_message_that_a_modelfile_cannot_quote_is_text_in_its_template(
    system: str,
) -> None:
    (tokenizer := byte_tokenizer()).chat_template = TEMPLATE
    write_modelfile(Path("a-f16.gguf"), tokenizer, GenerationConfig(), system)
    _, template, rest = Path("Modelfile").read_text().split('"""')
    literals = re.findall(r'^ *{{- (".*") }}$', template, re.MULTILINE)
    assert any(system in ast.literal_eval(each) for each in literals)
    assert "SYSTEM" not in rest and template.isascii()
