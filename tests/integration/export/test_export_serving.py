"""The settings that an export fixes for the programs that serve it: context and decoding."""

import json
import re
from pathlib import Path

import gguf
import pytest
from costly_cases import exhaustive
from exporting import Member, json_in
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint
from transformers import GenerationConfig

from p2pdiloco.export.ollama_fit import context_tokens
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec, ModelSpec, RunSpec
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint
from p2pdiloco_daemon.workflows.export.conversion import export_gguf
from p2pdiloco_daemon.workflows.export.generate import Sampler

SAMPLING = {"do_sample": True, "temperature": 0.75, "top_k": 20, "repetition_penalty": 1.05}
ADAPTERS = pytest.mark.parametrize(
    "adapter", [AdapterSpec(), exhaustive(None)], ids=["lora", "whole"]
)


def member_with(root: Path, rows: Path, adapter: AdapterSpec | None, length: int = 128) -> Member:
    base = write_checkpoint(root / "base", tiny_model(max_position_embeddings=32768))
    (base / "generation_config.json").write_text(json.dumps(SAMPLING))
    data = DataSpec(source="files", paths=(str(rows),))
    return Member(fine_tuning("a", "base", data, adapter, length), root)


def write_rows(path: Path, pairs: list[tuple[str, str]]) -> Path:
    rows = (json.dumps({"question": question, "answer": answer}) for question, answer in pairs)
    path.write_text("\n".join(rows))
    return path


def member_with_labels(root: Path, adapter: AdapterSpec | None) -> Member:
    pairs = [(f"Is {number} odd?", "yes" if number % 2 else "no") for number in range(100)]
    return member_with(root, write_rows(root / "rows.jsonl", pairs), adapter)


def gguf_export(member: Member) -> Path:
    out = member.root / "gguf"
    out.mkdir()
    export_gguf(member.task, member.anchors, out, "f16")
    return out


def parameters_in(modelfile: Path) -> dict[str, float]:
    found = re.findall(r"^PARAMETER (\w+) ([\d.]+)$", modelfile.read_text(), re.MULTILINE)
    return {key: float(value) for key, value in found}


def sampling_in(export: Path) -> dict[str, float]:
    fields = gguf.GGUFReader(export / "a-f16.gguf").fields
    return {key: each.contents() for key, each in fields.items() if ".sampling." in key}


@pytest.mark.parametrize(
    ("length", "positions", "expected"),
    [
        (128, 32768, 4096),
        (3072, 32768, 4096),
        (4096, 32768, 5120),
        (8000, 32768, 9216),
        (8000, 8192, 8192),
        (128, 1024, 1024),
    ],
)
def test_a_drafts_context_holds_a_sequence_and_an_answer_as_far_as_the_positions_do(
    length: int, positions: int, expected: int
) -> None:
    data = DataSpec(sequence_length=length)
    config = {"model_type": "llama", "max_position_embeddings": positions}
    assert context_tokens(RunSpec(name="a", model=ModelSpec(config=config), data=data)) == expected
    on_hub = RunSpec(name="a", model=ModelSpec(checkpoint="ada/base"), data=data)
    assert context_tokens(on_hub, positions) == expected


def test_a_preset_has_no_context_beyond_its_sequences() -> None:
    assert context_tokens(RunSpec(name="a", data=DataSpec(sequence_length=96))) == 96


@pytest.mark.slow
def test_both_modelfiles_have_a_context_for_the_longest_example(tmp_path: Path) -> None:
    pairs = [(f"Log {n}: " + "~" * (3500 if n == 2 else 10), f"Berth {n}.") for n in range(4)]
    member = member_with(tmp_path, write_rows(tmp_path / "rows.jsonl", pairs), AdapterSpec(), 16384)
    out = gguf_export(member)
    for name in ("Modelfile", "Modelfile.q4_k_m"):
        assert parameters_in(out / name)["num_ctx"] == context_tokens(member.spec) == 4608


@pytest.mark.slow
@ADAPTERS
def test_a_model_of_labels_is_greedy_in_every_program(
    tmp_path: Path, adapter: AdapterSpec | None
) -> None:
    member = member_with_labels(tmp_path, adapter)
    out = gguf_export(member)
    greedy = {"temperature": 0, "repeat_penalty": 1, "num_ctx": 4096}
    assert parameters_in(out / "Modelfile") == greedy
    assert sampling_in(out) == {"general.sampling.temp": 0}
    checkpoint = member.export()
    table = json_in(checkpoint / "generation_config.json")
    assert {key: table[key] for key in SAMPLING if key in table} == {"do_sample": False}
    GenerationConfig.from_pretrained(checkpoint).validate(strict=True)
    folders = [checkpoint]
    if adapter:
        folders.append(tmp_path / "adapter")
        export_checkpoint(member.directory, folders[-1], adapter_only=True, evaluates=False)
    chat = [{"role": "user", "content": "Is 3 odd?"}]
    for folder in folders:
        assert Sampler(folder, 8, seed=0).answer(chat) == Sampler(folder, 8, 1, 0).answer(chat)


@ADAPTERS
def test_any_other_model_samples_as_its_base_does(
    tmp_path: Path, adapter: AdapterSpec | None
) -> None:
    member = member_with(tmp_path, write_chats(tmp_path / "chats.jsonl"), adapter)
    out = gguf_export(member)
    assert parameters_in(out / "Modelfile")["temperature"] == 0.75
    assert sampling_in(out) == {"general.sampling.temp": 0.75, "general.sampling.top_k": 20}
    assert json_in(member.export() / "generation_config.json").items() >= SAMPLING.items()
