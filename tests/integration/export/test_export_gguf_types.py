"""The small types of `--gguf`, from our writer and by requantizing a file."""

import os
import shutil
import subprocess
import sys
import tracemalloc
from pathlib import Path

import gguf
import numpy as np
import pytest
from exporting import Member
from tiny_checkpoint import TEMPLATE, tiny_model, write_chats, write_checkpoint

from benchmarks.harness.families import FAMILIES
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.export.gguf_file import write_gguf
from p2pdiloco.export.gguf_tensors import SOURCE_TYPE, requantize
from p2pdiloco.export.gguf_types import GGUF_TYPES, estimated_bytes
from p2pdiloco.export.weights import BLOCK_ROWS
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

SMALL_TYPES = [kind for kind, each in GGUF_TYPES.items() if each.bits < 8]
HEAD_TYPES = {"q5_0": "q5_1", "q4_0": "q8_0"}
ERROR_MAX = {"q5_0": 0.05, "q4_0": 0.1}
"""The relative error of normally distributed weights is 4.3 % in 5 bits, and 8.6 % in 4."""
EXPERTS = {"num_experts": 32, "moe_intermediate_size": 48, "norm_topk_prob": True}
"""The rows of these experts' last matrix have 48 values, which make one and a half blocks."""


def written(base: Path, kind: str) -> Path:
    write_gguf(base, base, "a", kind)
    return base / f"a-{kind}.gguf"


def types_in(file: Path) -> dict[str, str]:
    return {each.name: each.tensor_type.name.lower() for each in gguf.GGUFReader(file).tensors}


def metadata_in(file: Path) -> dict[str, object]:
    fields = gguf.GGUFReader(file).fields
    return {key: (field.types, field.contents()) for key, field in fields.items()}


def largest_error(file: Path, exact_file: Path) -> float:
    """Returns the largest relative error of a tensor."""
    errors = []
    pairs = zip(gguf.GGUFReader(file).tensors, gguf.GGUFReader(exact_file).tensors, strict=True)
    for pair in pairs:
        values, exact = (gguf.dequantize(each.data, each.tensor_type) for each in pair)
        errors.append(np.linalg.norm(values - exact) / max(np.linalg.norm(exact), 1e-9))
    return float(max(errors))


@pytest.fixture(scope="module")
def experts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    model = tiny_model("qwen3_moe", vocab_size=BLOCK_ROWS + 32, **EXPERTS)
    return write_checkpoint(tmp_path_factory.mktemp("experts"), model)


@pytest.mark.parametrize("kind", SMALL_TYPES)
def test_the_head_the_routers_and_odd_rows_keep_a_larger_type(experts: Path, kind: str) -> None:
    expected = {
        "token_embd.weight": kind,
        "blk.0.attn_q.weight": kind,
        "blk.0.ffn_up_exps.weight": kind,
        "blk.0.ffn_down_exps.weight": "f16",
        "blk.0.ffn_gate_inp.weight": "f32",
        "blk.0.attn_norm.weight": "f32",
        "output.weight": HEAD_TYPES[kind],
    }
    types = types_in(written(experts, kind))
    assert {name: types[name] for name in expected} == expected


@pytest.mark.parametrize("kind", SMALL_TYPES)
def test_an_embedding_that_is_the_head_has_the_type_of_a_head(tmp_path: Path, kind: str) -> None:
    base = write_checkpoint(tmp_path, tiny_model(tie_word_embeddings=True))
    assert types_in(written(base, kind))["token_embd.weight"] == HEAD_TYPES[kind]


@pytest.mark.slow
@pytest.mark.parametrize("kind", SMALL_TYPES)
def test_a_requantized_file_is_like_one_that_is_written_directly(
    experts: Path, tmp_path: Path, kind: str
) -> None:
    direct = written(experts, kind)
    requantized = tmp_path / "small.gguf"
    requantize(written(experts, SOURCE_TYPE), requantized, kind)
    assert metadata_in(requantized) == metadata_in(direct)
    assert types_in(requantized) == types_in(direct)
    exact = written(experts, "f16")
    assert largest_error(direct, exact) < ERROR_MAX[kind]
    assert largest_error(requantized, exact) < ERROR_MAX[kind]


def write_matrices(path: Path, matrices: dict[str, tuple[np.ndarray, str]]) -> Path:
    """Writes a GGUF file that has only these tensors, each with its type."""
    writer = gguf.GGUFWriter(path, "llama")
    for name, (values, kind) in matrices.items():
        tensor_type = gguf.GGMLQuantizationType[kind.upper()]
        writer.add_tensor(name, gguf.quantize(values, tensor_type), raw_dtype=tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


@pytest.mark.parametrize("kept", ["f32", "f16", "bf16", "mxfp4"])
def test_what_the_converter_gave_another_type_is_copied(tmp_path: Path, kept: str) -> None:
    values = np.random.default_rng(0).normal(size=(3, 5, 64)).astype(np.float32)
    matrices = {"first.weight": (values, SOURCE_TYPE), "second.weight": (values, kept)}
    source = write_matrices(tmp_path / "a.gguf", matrices)
    small = tmp_path / "b.gguf"
    requantize(source, small, "q4_0")
    assert types_in(small) == {"first.weight": "q4_0", "second.weight": kept}
    before, after = (gguf.GGUFReader(file).tensors[1].data for file in (source, small))
    np.testing.assert_array_equal(after, before)


def test_requantizing_holds_no_tensor_whole(tmp_path: Path) -> None:
    values = np.ones((40 * BLOCK_ROWS, 64), np.float32)
    source = write_matrices(tmp_path / "a.gguf", {"large.weight": (values, SOURCE_TYPE)})
    tracemalloc.start()
    try:
        requantize(source, tmp_path / "b.gguf", "q4_0")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < values.nbytes / 4


@pytest.mark.slow
@pytest.mark.parametrize("is_tied", [True, False])
def test_the_estimate_is_the_size_of_the_tensors(tmp_path: Path, is_tied: bool) -> None:
    model = tiny_model(intermediate_size=1024, tie_word_embeddings=is_tied)
    base = write_checkpoint(tmp_path, model)
    for kind in GGUF_TYPES:
        size = sum(each.n_bytes for each in gguf.GGUFReader(written(base, kind)).tensors)
        estimate = estimated_bytes(kind, model.num_parameters(), model.lm_head.weight.numel())
        assert estimate == pytest.approx(size, rel=0.01)


def test_the_types_are_listed_from_the_largest_to_the_smallest() -> None:
    sizes = [estimated_bytes(kind, 1000, 100) for kind in GGUF_TYPES]
    assert sizes == sorted(sizes, reverse=True)


def test_qwen3_8b_leaves_a_gigabyte_of_an_8_gb_card_with_a_context_of_8192() -> None:
    weights_bytes = estimated_bytes(SMALL_TYPES[-1], 8_190_735_360, 151_936 * 4096)
    cache_bytes = 8192 * 36 * 2 * 8 * 128 * 2  # 36 layers have keys and values of 8 heads, in f16.
    assert weights_bytes + cache_bytes < 7e9


def test_the_command_line_can_read_the_types_without_torch_or_gguf() -> None:
    code = "import sys, p2pdiloco.export.gguf_types; print({'torch', 'gguf'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"


@pytest.mark.skipif(
    not shutil.which("convert_hf_to_gguf.py", os.R_OK), reason="needs llama.cpp's converter"
)
@pytest.mark.exhaustive
def test_a_model_that_needs_the_converter_gets_a_small_file_too(tmp_path: Path) -> None:
    tokenizer = load_tokenizer(CHAT_MODEL)  # The converter takes only published tokenizers.
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(tmp_path / "base")
    FAMILIES["qwen3_5_text"].model(vocab_size=len(tokenizer)).save_pretrained(tmp_path / "base")
    data = DataSpec(source="files", paths=(str(write_chats(tmp_path / "chats.jsonl")),))
    member = Member(fine_tuning("a", "base", data, AdapterSpec(), 128), tmp_path)
    out = tmp_path / "out"
    export_checkpoint(member.directory, out, gguf="q4_0", evaluates=False)
    assert [path.name for path in out.glob("*.gguf")] == ["a-q4_0.gguf"]
    types = types_in(out / "a-q4_0.gguf")
    assert types["blk.0.ffn_up.weight"] == "q4_0"
    assert types["blk.0.ssm_conv1d.weight"] == "f32"
