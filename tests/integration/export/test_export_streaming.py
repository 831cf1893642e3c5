"""An export holds no base, and is whole or absent whatever stops it."""

import asyncio
import errno
import re
import shlex
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import gguf
import pytest
import torch
from costly_cases import exhaustive_but
from exporting import Member, tensors_in
from rich.filesize import decimal
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint
from torch.profiler import profile

from benchmarks.harness.families import FAMILIES
from p2pdiloco.export.card import title_of
from p2pdiloco.export.gguf_file import write_gguf
from p2pdiloco.export.origin import Origin
from p2pdiloco.export.weights import BLOCK_ROWS
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.run_model import rebuild_model, set_weights
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_result import RunResult
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel
from p2pdiloco_daemon.system import progress
from p2pdiloco_daemon.workflows.export import checkpoint
from p2pdiloco_daemon.workflows.export.saved_models import current_model
from p2pdiloco_daemon.workflows.train.model_folder import Writer

ROWS = 2 * BLOCK_ROWS + 32
ENDS = AdapterSpec(targets=("embed_tokens", "lm_head", "q_proj", "up_proj"))
FORMS = pytest.mark.parametrize("form", [(), ("--gguf",)], ids=["merged", "gguf"])
KINDS: dict[str, dict[str, Any]] = {
    "llama": {"intermediate_size": ROWS, "tie_word_embeddings": True},
    "gpt2": {"n_inner": ROWS},
    "qwen3_moe": {"num_experts": 11, "moe_intermediate_size": 32, "norm_topk_prob": True},
}


def trained(root: Path, model: torch.nn.Module, adapter: AdapterSpec) -> Member:
    write_checkpoint(root / "base", model)
    data = DataSpec(source="files", paths=(str(write_chats(root / "chats.jsonl")),))
    (member := Member(with_defaults(fine_tuning("a", "base", data, adapter, 128)), root)).train()
    return member


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Member:
    model = tiny_model(vocab_size=20 * BLOCK_ROWS, tie_word_embeddings=True)
    return trained(tmp_path_factory.mktemp("run"), model.bfloat16(), ENDS)


def export(member: Member, out: Path, *flags: str) -> int:
    return main(["export", str(out), "--from", str(member.directory), *flags])


@pytest.mark.slow
@pytest.mark.parametrize("kind", exhaustive_but(KINDS, "llama"))
def test_blocks_add_up_to_what_peft_merges(tmp_path: Path, kind: str) -> None:
    model = tiny_model(kind, vocab_size=ROWS, **KINDS[kind]).bfloat16()
    member = trained(tmp_path, model, ENDS if kind == "llama" else AdapterSpec())
    whole = rebuild_model(member.spec, member.task.files)
    set_weights(whole.model, member.spec, member.anchors)
    expected, out = whole.adapter.merge_and_unload().state_dict(), member.export()
    torch.testing.assert_close(load_checkpoint(str(out)).state_dict(), expected)
    (streamed := tmp_path / "streamed").mkdir()
    checkpoint.export_gguf(member.task, member.anchors, streamed, "q8_0")
    title = title_of(Origin(member.spec, member.task.files))
    write_gguf(out, out, title, "q8_0", file_stem="a")
    assert (streamed / "a-q8_0.gguf").read_bytes() == (out / "a-q8_0.gguf").read_bytes()


@pytest.mark.slow
@FORMS
def test_no_embedding_is_held_whole(member: Member, tmp_path: Path, form: tuple[str, ...]) -> None:
    with profile(profile_memory=True, acc_events=True) as seen:
        assert export(member, tmp_path / "out", "--no-evaluate", *form) == 0
    embedding = tensors_in(member.root / "base")["model.safetensors", "model.embed_tokens.weight"]
    assert 0 < max(event.self_cpu_memory_usage for event in seen.events()) < embedding.nbytes / 2


@pytest.mark.exhaustive
def test_a_table_that_is_stored_in_parts_is_copied_part_by_part(tmp_path: Path) -> None:
    model = FAMILIES["qwen4_moe_text"].model(ngram_vocab_size_base=1 << 15, split_ngram_parts=16)
    member = trained(tmp_path, model, AdapterSpec())
    with profile(profile_memory=True, acc_events=True) as seen:
        out = member.export()
    before, after = tensors_in(tmp_path / "base"), tensors_in(out)
    parts = [key for key in before if "ngram_embedding" in key[1]]
    assert after.keys() == before.keys() and len(parts) == 16
    assert all(torch.equal(after[key], before[key]) for key in parts)
    table_bytes = sum(before[key].nbytes for key in parts)
    assert max(event.self_cpu_memory_usage for event in seen.events()) < table_bytes / 2


@pytest.mark.slow
def test_a_late_block_beyond_float16_keeps_its_tensor_in_float32(tmp_path: Path) -> None:
    model = tiny_model(vocab_size=ROWS, tie_word_embeddings=False)
    model.lm_head.weight.data[-1, 0] = 1e6
    out = tmp_path / "out"
    assert export(trained(tmp_path, model, AdapterSpec()), out, "--gguf") == 0
    tensors = {each.name: each.data for each in gguf.GGUFReader(out / "a-f16.gguf").tensors}
    assert (tensors["output.weight"] == model.lm_head.weight.detach().numpy()).all()
    assert tensors["token_embd.weight"].dtype == "float16"


@pytest.mark.parametrize("form", [(), ("--gguf",), ("--adapter",)], ids=str)
def test_too_little_disk_is_told_with_both_figures(
    member: Member,
    tmp_path: Path,
    form: tuple[str, ...],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert export(member, tmp_path / "whole", "--no-evaluate", *form) == 0
    size = max(path.stat().st_size for path in (tmp_path / "whole").iterdir())
    usage = shutil.disk_usage(tmp_path)._replace(free=size // 2)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert export(member, tmp_path / "out", *form) == 2
    (needed,) = re.findall(r"about ([\d.]+) ([kM])B", said := capsys.readouterr().err)
    assert float(needed[0]) * {"k": 1e3, "M": 1e6}[needed[1]] == pytest.approx(size, rel=0.1)
    assert f"{decimal(size // 2)} are free" in said
    assert [path.name for path in tmp_path.iterdir()] == ["whole"]


@FORMS
@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, "full")], ids=repr)
def test_an_export_that_ends_midway_leaves_nothing(
    member: Member,
    tmp_path: Path,
    form: tuple[str, ...],
    error: BaseException,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def update(meter: progress.Meter, done_bytes: int, total_bytes: int) -> None:
        if meter.what == "writing the model" and done_bytes > total_bytes / 2:
            raise error

    monkeypatch.setattr(progress.Meter, "update", update)
    (mine := tmp_path / "out.tmp").write_text("mine")
    assert export(member, tmp_path / "out", *form) == (2 if isinstance(error, OSError) else 130)
    assert list(tmp_path.iterdir()) == [mine]


def test_the_export_is_whole_before_it_is_scored(
    member: Member,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def fail(*_: object) -> None:
        shutil.copytree(tmp_path / "out", tmp_path / "if killed")
        raise RuntimeError("no such kernel")

    monkeypatch.setattr(checkpoint, "load_to_evaluate", fail)
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0.0)
    assert export(member, tmp_path / "out") == 0
    said = capsys.readouterr()
    assert "training-set loss: not measured, since that has failed: no such kernel" in said.out
    assert "writing the model: 100 % of" in said.err
    assert export(member, tmp_path / "unscored", "--no-evaluate") == 0
    assert "training-set loss: not measured\n" in capsys.readouterr().out
    first, *others = (
        {p.name: p.read_bytes() for p in each.iterdir()} for each in tmp_path.iterdir()
    )
    assert others == [first, first]


@pytest.mark.slow
def test_a_model_from_memory_equals_that_of_export_and_gets_its_scores_later(
    member: Member, tmp_path: Path
) -> None:
    anchors = current_model(member.spec, member.directory)[1]
    result = RunResult(anchors=member.anchors, end=(0, 7), end_tokens=700)
    evaluated = EvaluatedModel(versions=(7,), digests=("0",), tokens=700, loss=1.2345)
    out = tmp_path / "out"

    async def write() -> None:
        writer = Writer(member.directory)
        await writer.write(result, out)
        await writer.write(replace(result, anchors=anchors), out)
        assert "** not measured" in (out / "README.md").read_text()
        await writer.write_card(replace(result, evaluated=evaluated), out)

    asyncio.run(write())
    assert export(member, tmp_path / "stored", "--no-evaluate") == 0
    files, expected = (
        {path.name: path.read_bytes() for path in folder.iterdir()}
        for folder in (out, tmp_path / "stored")
    )
    card = files.pop("README.md").decode()
    del expected["README.md"]
    assert files == expected
    assert "1.2345 nats per token" in card and "700, in 7 merges" in card


def test_the_command_for_4_bits_writes_the_file_that_its_modelfile_names(
    member: Member, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / 'Ada\'s "$(model)"'
    assert export(member, out, "--gguf", "--no-evaluate") == 0
    command = capsys.readouterr().out.partition("for 4-bit: ")[2]
    small, modelfile = out / "a-q4_k_m.gguf", out / "Modelfile.q4_k_m"
    assert shlex.split(command) == [
        *("llama-quantize", str(out / "a-f16.gguf"), str(small), "q4_k_m", "&&"),
        *("p2pdiloco", "ollama", "a-q4_k_m", str(modelfile)),
    ]
    assert modelfile.read_text() == (out / "Modelfile").read_text().replace("-f16.", "-q4_k_m.")
