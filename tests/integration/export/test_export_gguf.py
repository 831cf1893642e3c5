"""`export --gguf`. That llama.cpp and Ollama compute the same is for the benchmarks to show."""

import asyncio
import os
import shutil
import signal
import subprocess
from pathlib import Path

import gguf
import numpy as np
import pytest
from costly_cases import exhaustive
from exporting import Member, as_of_transformers_4
from tiny_checkpoint import TEMPLATE, tiny_model, write_chats, write_checkpoint
from tokenizers import pre_tokenizers
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness.families import FAMILIES
from benchmarks.harness.finetuning.convertible_bases import write_inputs
from p2pdiloco.errors import UserError
from p2pdiloco.export.gguf_file import write_gguf
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco_daemon.cli import export
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight.gguf_check import try_gguf
from p2pdiloco_daemon.owner.preflight.report import GgufFacts
from p2pdiloco_daemon.storage.files import remove_killed_exports, unfinished_export
from p2pdiloco_daemon.system import gguf_converter
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint


def member_of(root: Path) -> Member:
    data = DataSpec(source="files", paths=(str(write_chats(root / "chats.jsonl")),))
    return Member(fine_tuning("tuned", "base", data, AdapterSpec(), 128), root)


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "kind"), [((), "F16"), (("Q8_0",), "Q8_0")])
def test_the_file_has_the_model_its_settings_and_its_template(
    tmp_path: Path, flags: tuple[str, ...], kind: str, capsys: pytest.CaptureFixture[str]
) -> None:
    base = as_of_transformers_4(write_checkpoint(tmp_path / "base"))
    node, out = member_of(tmp_path).directory, tmp_path / "out"
    assert main(["export", str(out), "--from", str(node), "--gguf", *flags]) == 0
    name = f"tuned-{kind.lower()}.gguf"
    assert {path.name for path in out.iterdir()} == {
        *(name, "Modelfile", "Modelfile.q4_k_m", "expected_prompts.json"),
        *("README.md", "BASE_README.md", "LICENSE"),
    }
    file = gguf.GGUFReader(out / name)
    expected = {
        "llama.rope.freq_base": 5e5,
        "llama.rope.scaling.factor": 2.0,
        "tokenizer.chat_template": TEMPLATE,
        "tokenizer.ggml.pre": "gpt-2",
        "tokenizer.ggml.eos_token_ids": [0, 2],
    }
    assert {key: file.fields[key].contents() for key in expected} == expected
    stored = next(tensor for tensor in file.tensors if tensor.name == "blk.1.attn_k.weight")
    keys = AutoModelForCausalLM.from_pretrained(base).model.layers[1].self_attn.k_proj.weight
    values = gguf.dequantize(stored.data, stored.tensor_type)
    assert stored.tensor_type.name == kind
    np.testing.assert_allclose(values[:4], keys[[0, 16, 1, 17]].detach(), atol=1e-3)
    modelfile = (out / "Modelfile").read_text()
    assert modelfile.startswith(f"FROM ./{name}\nTEMPLATE ")
    assert 'stop "<eos>"\nPARAMETER stop "<end>"\nPARAMETER top_k 7\n' in modelfile
    assert main(["sample", str(out)]) == 2 and "has a GGUF file" in capsys.readouterr().err


def test_sample_names_what_it_cannot_load(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "a.gguf").touch()
    (tmp_path / "config.json").write_text('{"model_type": "llama", "hidden_size": "64"}')
    for path, words in ((tmp_path / "a.gguf", "is a GGUF file"), (tmp_path, "hidden_size")):
        assert main(["sample", str(path)]) == 2 and words in capsys.readouterr().err


@pytest.fixture
def bare_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has neither llama.cpp nor Ollama."""
    for name in ("PATH", "HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))


@pytest.mark.parametrize(
    ("model_type", "options", "words"),
    [
        ("bloom", {}, "since its architecture is bloom: git clone"),
        exhaustive(
            "llama", {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0}}, "git clone"
        ),
        ("llama", {"hidden_act": "gelu"}, "llama.cpp assumes 'silu'"),
    ],
)
@pytest.mark.usefixtures("bare_machine")
def test_check_says_what_the_export_will_say(
    tmp_path: Path,
    model_type: str,
    options: dict[str, object],
    words: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    write_checkpoint(tmp_path / "base", tiny_model(model_type, **options))
    member = member_of(tmp_path)
    facts = try_gguf(member.task)
    assert words in facts.line() and facts.uses_converter == ("git" in words)
    assert main(["export", str(tmp_path / "out"), "--from", str(member.directory), "--gguf"]) == 2
    assert facts.problem in capsys.readouterr().err and not (tmp_path / "out").exists()


@pytest.mark.usefixtures("bare_machine")
def test_ollama_is_asked_for_before_anything_is_written(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_checkpoint(tmp_path / "base")
    member, out = member_of(tmp_path), tmp_path / "out"
    assert try_gguf(member.task) == GgufFacts(uses_converter=False, problem=None)
    for name, words in (("a", "not on the PATH"), ("my model", "takes a name"), ("-h", "a name")):
        assert main(["export", str(out), f"--from={member.directory}", f"--ollama={name}"]) == 2
        assert words in capsys.readouterr().err and not out.exists()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, exhaustive(signal.SIGHUP)])
def test_an_import_that_is_stopped_leaves_no_file_behind(
    tmp_path: Path, number: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nothing(*_arguments: object) -> None:
        pass

    async def stopped_import(*_arguments: object) -> None:
        assert list(node.rglob("*.gguf"))
        signal.raise_signal(number)
        await asyncio.Event().wait()

    write_checkpoint(tmp_path / "base")
    node = member_of(tmp_path).directory
    monkeypatch.setattr(export, "_type_for_ollama", lambda *_: "f16")
    monkeypatch.setattr(export.ollama, "require_ollama", nothing)
    monkeypatch.setattr(export.ollama, "import_model", stopped_import)
    before = signal.signal(number, lambda *_: pytest.fail("the signal would have killed it"))
    try:
        assert main(["export", f"--from={node}", "--ollama=hers"]) == 130
    finally:
        signal.signal(number, before)
    assert not list(node.glob("unfinished-*"))


@pytest.mark.exhaustive
@pytest.mark.usefixtures("bare_machine")
def test_a_full_disk_is_not_blamed_on_the_converter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_checkpoint(tmp_path / "base")
    (tmp_path / gguf_converter.SCRIPT).write_text("raise OSError('8 requested and 0 written')")
    monkeypatch.setattr(gguf_converter, "free_disk_bytes", lambda _: 0)
    with pytest.raises(OSError, match="No space left"):
        gguf_converter.convert(tmp_path / "base", tmp_path / "a.gguf")


@pytest.mark.usefixtures("bare_machine")
def test_the_advised_commands_fetch_the_tested_commit_and_not_the_newest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", os.defpath)
    origin = tmp_path / "origin"
    git = ["git", "-C", str(origin), "-c", "user.name=a", "-c", "user.email=a@example.org"]
    subprocess.run(["git", "init", str(origin)], check=True)
    for text in ("tested", "newest"):
        (origin / gguf_converter.SCRIPT).write_text(text)
        subprocess.run([*git, "add", "."], check=True)
        subprocess.run([*git, "commit", "-m", text], check=True)
    tested = subprocess.check_output([*git, "rev-parse", "HEAD~"], text=True).strip()
    monkeypatch.setattr(gguf_converter, "REPOSITORY", origin.as_uri())
    monkeypatch.setattr(gguf_converter, "TESTED_COMMIT", tested)
    with pytest.raises(UserError) as raised:
        gguf_converter.require_tools("it is new")
    advice = str(raised.value)
    subprocess.run(advice[advice.index("git clone") :], shell=True, check=True)
    assert gguf_converter._find_script().read_text() == "tested"


def test_the_manual_names_the_commit_that_was_tested() -> None:
    manual = Path(__file__).parents[3] / "docs"
    commit = gguf_converter.TESTED_COMMIT
    assert f"checkout {commit}" in (manual / "how-to/ollama.md").read_text()
    assert f"llama.cpp's commit {commit[:7]}" in (manual / "reference/tested.md").read_text()


needs_converter = pytest.mark.skipif(
    not shutil.which("convert_hf_to_gguf.py", os.R_OK), reason="needs llama.cpp's converter"
)


@needs_converter
@pytest.mark.exhaustive
def test_check_tells_of_a_tokenizer_that_the_converter_refuses(tmp_path: Path) -> None:
    write_checkpoint(tmp_path / "base", tiny_model("bloom"))
    assert "pre-tokenizer was not recognized" in try_gguf(member_of(tmp_path).task).line()


@needs_converter
@pytest.mark.exhaustive
def test_a_head_that_the_converter_drops_is_not_lost_in_silence(tmp_path: Path) -> None:
    draft = write_inputs("gemma2", tmp_path)
    FAMILIES["gemma2"].model(tie_word_embeddings=False).save_pretrained(tmp_path / "base")
    with pytest.raises(UserError, match="head differs from its embedding"):
        export_checkpoint(Member(draft, tmp_path).directory, tmp_path / "out", gguf="q8_0")


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"hidden_act": "gelu"}, "its hidden_act is 'gelu'"),
        ({"rope_parameters": {"rope_type": "dynamic", "factor": 2.0}}, "its RoPE scaling"),
    ],
)
def test_what_llama_cpp_would_compute_differently_is_refused(
    tmp_path: Path, options: dict[str, object], cause: str
) -> None:
    base = write_checkpoint(tmp_path / "base", tiny_model(**options))
    with pytest.raises(UserError, match=cause):
        write_gguf(base, tmp_path, "a", "f16")


def test_a_tokenizer_that_llama_cpp_would_apply_differently_is_refused(tmp_path: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(base := write_checkpoint(tmp_path / "base"))
    steps = [pre_tokenizers.Punctuation(), pre_tokenizers.ByteLevel(add_prefix_space=False)]
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.Sequence(steps)
    tokenizer.save_pretrained(base)
    with pytest.raises(UserError, match="splits text in a way"):
        write_gguf(base, tmp_path, "a", "f16")


@pytest.mark.slow
@pytest.mark.parametrize("place", [exhaustive("."), "out"])
def test_what_a_killed_export_left_is_removed_but_not_the_work_of_a_running_one(
    tmp_path: Path, place: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write_checkpoint(tmp_path / "base")
    node, out, parent = member_of(tmp_path).directory, tmp_path / "out", tmp_path / place
    parent.mkdir(exist_ok=True)
    with unfinished_export(parent) as running:
        assert not remove_killed_exports(out) and running.exists()
        left = shutil.copytree(running.parent, parent / "unfinished-export-killed")
    assert main(["export", str(out), "--from", str(node), "--gguf"]) == 0
    assert f"removed {left}" in capsys.readouterr().out and not left.exists()


def test_a_directory_in_the_place_of_the_type_is_told_where_it_goes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit):
        main(["export", "--gguf", "my-dir"])
    assert "not 'my-dir'. If that is DIR, put it before --gguf" in capsys.readouterr().err


@pytest.mark.slow
def test_a_terminal_is_told_what_it_waits_for(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_checkpoint(tmp_path / "base")
    node = member_of(tmp_path).directory
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    assert main(["export", str(tmp_path / "out"), "--from", str(node)]) == 0
    assert "a large one takes minutes" in capsys.readouterr().err
