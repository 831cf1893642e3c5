"""A model of Ollama's, or one in GGUF, is refused with what to name in its place."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from local_hub import local_hub
from tiny_checkpoint import tiny_model, write_checkpoint

from p2pdiloco.errors import UserError
from p2pdiloco.models.checkpoint import load_config
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.drafting.locations import checkpoint_of


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text(json.dumps({"question": "Which?", "answer": "Red."}))


def new(model: str) -> list[str]:
    return ["new", "run.toml", "--model", model, "--data", "rows.jsonl"]


def write_gguf_folder() -> Path:
    folder = Path("small")
    tiny_model(vocab_size=300).config.save_pretrained(folder)
    (folder / "small-Q4_K_M.gguf").write_text("GGUF")
    return folder


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("llama3.1:8b", "search=llama%203.1%208b"),
        ("qwen3:0.6b-q4_K_M", "search=qwen%203%200.6b"),
        ("ada/boats:latest", "search=boats"),
        ("ada/Boats-8B-GGUF:Q4_K_M", "search=boats%208b"),
        ("https://ollama.com/library/mistral", "search=mistral"),
        ("registry.ollama.ai/library/mistral:7b", "search=mistral%207b"),
        ("hf.co/ada/boats-GGUF:Q4_K_M", "https://huggingface.co/ada/boats-GGUF shows"),
    ],
)
def test_a_name_of_ollama_is_refused_with_where_to_look(
    name: str, place: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(new(name)) == 2
    said = capsys.readouterr().err
    assert "is Ollama's name for a GGUF file" in said
    assert place in said
    assert not Path("run.toml").exists()


def test_a_name_of_ollama_in_a_spec_is_refused_too() -> None:
    with pytest.raises(UserError, match="is Ollama's name for a GGUF file"):
        load_config("llama3.1:8b")


@pytest.mark.parametrize("name", ["gpt2", "ada/boats", "hf.co/ada/boats", "ollama/boats"])
def test_a_name_on_the_hub_is_taken_as_it_is(name: str) -> None:
    assert checkpoint_of(name, None) == name.removeprefix("hf.co/")


def test_a_folder_may_have_a_colon_and_a_gguf_file_beside_its_weights() -> None:
    write_checkpoint(Path("llama3.1:8b"))
    Path("llama3.1:8b/small.gguf").write_text("GGUF")
    assert main(new("llama3.1:8b")) == 0
    assert main(["check", "run.toml", "--examples", "1"]) == 0


def test_a_gguf_folder_with_a_config_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(new(str(write_gguf_folder()))) == 2
    assert "is in GGUF" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.loopback
@pytest.mark.parametrize(
    ("words", "named", "cause"),
    [
        (new("hf.co/ada/small"), "", "--model hf.co/ada/small is in GGUF"),
        (new("llama3.1"), "", "If llama3.1 is Ollama's name"),
        pytest.param(
            ["check", "spec.toml"], "ada/small", "is in GGUF", marks=pytest.mark.exhaustive
        ),
        pytest.param(
            ["check", "spec.toml"],
            "llama3.1",
            "If llama3.1 is Ollama's name",
            marks=pytest.mark.exhaustive,
        ),
    ],
)
def test_what_only_the_hub_can_show_is_said_too(
    words: list[str], named: str, cause: str, tmp_path: Path
) -> None:
    Path("spec.toml").write_text(
        f'name = "boats"\n[model]\ncheckpoint = "{named}"\n'
        '[data]\nsource = "files"\npaths = ["rows.jsonl"]\n'
    )
    with local_hub() as hub:
        hub.publish("ada/small", write_gguf_folder())
        command = [sys.executable, "-m", "p2pdiloco_daemon.cli.main", *words]
        environment = os.environ | hub.environment(tmp_path / "hub")
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert cause in done.stderr
