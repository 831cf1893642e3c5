"""An import ends with what a real Ollama has shown: that it loads the model, and how it prompts."""

import asyncio
import json
import platform
import shutil
import time
from pathlib import Path

import pytest
from client_runs import DEPTH, Row
from family_templates import FAMILY_TEMPLATES, QWEN3
from real_clients import LlamaCpp
from tiny_checkpoint import tiny_model
from token_builders import each

from benchmarks.harness.model_servers import Ask, llama_cpp
from p2pdiloco.export.expected_prompts import PROMPTS_FILE
from p2pdiloco.export.gguf_file import write_gguf
from p2pdiloco.export.ollama.chats import Chat, Tool, Turn, prompt_of
from p2pdiloco.export.ollama.comparison import invented_tool
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.workflows.train.ollama import OllamaRequest

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

PROVED = "prompts it as it was trained"
UNLOAD_S = 30
NUMBERED_TURNS = each("{{ loop.index }} {{ m.content }}")
"""A template that a Modelfile cannot follow."""


def write_export(folder: Path, template: str | None, *tools: Tool) -> Path:
    """Writes a GGUF export of a run whose examples have these tools, and returns its weights."""
    tokenizer = QWEN3.tokenizer()
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    tiny_model(max_position_embeddings=2048).save_pretrained(folder)
    texts = [prompt_of(Chat([Turn("user", "Q")], tools=[tool]), tokenizer) for tool in tools]
    write_gguf(folder, folder, "any", "f16", system="Be a pilot.", texts=texts)
    return folder / "any-f16.gguf"


def with_keys(*order: str) -> Tool:
    parameters = {key: DEPTH["function"]["parameters"][key] for key in order}
    return DEPTH | {"function": DEPTH["function"] | {"parameters": parameters}}


def names_in(ask: Ask, route: str) -> list[str]:
    return [model["name"] for model in ask(route)["models"]]


@pytest.mark.parametrize(
    "tool",
    [DEPTH, with_keys("type", "required", "properties")],
    ids=["properties first", "required first"],
)
def test_a_tool_keeps_the_order_of_its_keys(
    tool: Tool, tmp_path: Path, ask_ollama: Ask, capsys: pytest.CaptureFixture[str]
) -> None:
    name = "-".join(tool["function"]["parameters"])
    write_export(tmp_path, QWEN3.template, tool)
    assert main(["ollama", name, str(tmp_path)]) == 0
    assert PROVED in capsys.readouterr().out
    deadline = time.monotonic() + UNLOAD_S
    while f"{name}:latest" in names_in(ask_ollama, "api/ps"):
        assert time.monotonic() < deadline, "the proof has left the model in memory"
        time.sleep(0.05)
    messages = [{"role": "user", "content": "Q"}]
    body = {"model": name, "messages": messages, "tools": [tool], "_debug_render_only": True}
    assert json.dumps(tool) in ask_ollama("api/chat", body)["_debug_info"]["rendered_template"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["qwen3", "qwen3.5", "llama3.1", "mistral"])
@pytest.mark.usefixtures("has_llama_cpp")
def test_the_file_s_own_template_puts_back_the_keys_that_ollama_has_moved(
    name: str, tmp_path: Path, ask_ollama: Ask
) -> None:
    """Ollama from 0.30 on gives that template the tools that its API has read."""
    tool = invented_tool(())
    tokenizer = QWEN3.tokenizer()
    tokenizer.chat_template = FAMILY_TEMPLATES[name].template.replace("bos_token", "''")
    weights = write_export(tmp_path, tokenizer.chat_template, tool)
    echo = "{{ if .Messages }}{{ json .Tools }}{{ end }}"
    (tmp_path / "Tools").write_text(f'FROM ./{weights.name}\nTEMPLATE "{echo}"')
    assert main(["ollama", "moved", str(tmp_path / "Tools")]) == 0
    messages = [{"role": "user", "content": "Q"}]
    body = {"model": "moved", "messages": messages, "tools": [tool], "_debug_render_only": True}
    moved = json.loads(ask_ollama("api/chat", body)["_debug_info"]["rendered_template"])
    assert list(moved[0]["function"]["parameters"]) == ["type", "required", "properties"]
    with llama_cpp(weights) as (ask, _):
        asked = tokenizer.decode(LlamaCpp(ask).prompt_tokens(Row(messages, moved)))
    assert asked == prompt_of(Chat([Turn("user", "Q")], tools=[tool]), tokenizer)


def test_a_difference_is_an_error_that_shows_both_prompts_and_keeps_the_model(
    tmp_path: Path, ask_ollama: Ask, capsys: pytest.CaptureFixture[str]
) -> None:
    write_export(tmp_path, NUMBERED_TURNS)
    assert main(["ollama", "numbered", str(tmp_path)]) == 2
    said = capsys.readouterr()
    assert "in training: " in said.err and "in Ollama: " in said.err
    assert "it is in Ollama" not in said.out
    assert "numbered:latest" in names_in(ask_ollama, "api/tags")

    delivery = OllamaRequest.wanted(tmp_path, "numbered", None, ())
    assert "in training: " in asyncio.run(delivery.deliver(tmp_path))
    assert not delivery.is_done


def test_a_model_that_ollama_takes_but_cannot_load_is_an_error(
    tmp_path: Path, ask_ollama: Ask, capsys: pytest.CaptureFixture[str]
) -> None:
    weights = write_export(tmp_path, None)
    weights.write_bytes(weights.read_bytes().replace(b"llama", b"later"))  # a newer architecture
    assert main(["ollama", "later", str(tmp_path)]) == 2
    assert "cannot load it" in capsys.readouterr().err
    assert "later:latest" in names_in(ask_ollama, "api/tags")


@pytest.mark.parametrize("case", ["no chat template", "edited", PROMPTS_FILE])
@pytest.mark.usefixtures("ask_ollama")
def test_a_model_without_expected_prompts_is_only_loaded(
    case: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_export(tmp_path, None if case == "no chat template" else QWEN3.template)
    if case == "edited":
        with (tmp_path / "Modelfile").open("a") as modelfile:
            modelfile.write("SYSTEM Be a cook.\n")
    if case == PROMPTS_FILE:
        (tmp_path / PROMPTS_FILE).unlink()
    assert main(["ollama", "loaded", str(tmp_path)]) == 0
    assert case in capsys.readouterr().out.partition("not compared")[2]


def test_under_wsl_the_program_of_windows_gets_the_model_and_no_path_of_linux(
    tmp_path: Path,
    ask_ollama: Ask,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Linux's Ollama stands in under the other name. No Windows has run this."""
    write_export(tmp_path, QWEN3.template)
    program = tmp_path / "ollama.exe"
    refusal = 'case " $*" in *" /"*) exit 1;; esac'
    program.write_text(f'#!/bin/sh\n{refusal}\nexec "{shutil.which("ollama")}" "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(platform, "release", lambda: "6.6.87.2-microsoft-standard-WSL2")
    assert main(["ollama", "windows", str(tmp_path)]) == 0
    said = capsys.readouterr().out
    assert "not compared" in said and said.endswith("it is in Ollama: ollama.exe run windows\n")
    assert "windows:latest" in names_in(ask_ollama, "api/tags")
