"""With the printed commands and bare requests, both programs ask a model as it was trained."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from client_runs import LONG, OLLAMA_DEFAULT_CONTEXT, Export, Message, export_of
from family_templates import FAMILY_TEMPLATES
from real_clients import LlamaCpp, Ollama, Reply

from benchmarks.harness.model_servers import Ask, llama_cpp
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.exhaustive, pytest.mark.usefixtures("has_llama_cpp")]

COMMAND_S = 120
RUNS = [
    *("qwen3-reasoning", "qwen3.5-reasoning", "qwen3.5-plain"),
    *("llama3.1-plain", "gemma-reasoning", "mistral-plain"),
]
"""Each family once. Qwen3.5 also runs plain, since its prompt then closes the think block and
Ollama gets another parser."""
Client = LlamaCpp | Ollama


@pytest.fixture(scope="module", params=RUNS)
def export(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Export:
    name, kind = request.param.split("-")
    folder = tmp_path_factory.mktemp("run")
    return export_of(FAMILY_TEMPLATES[name], folder, reasons=kind == "reasoning")


@pytest.fixture(scope="module")
def in_llama_cpp(export: Export) -> Iterator[LlamaCpp]:
    """The server gets the options of the printed `llama-cli`."""
    _, _, weights, *options = export.command("llama-cli", "-m")
    with llama_cpp(Path(weights), " ".join(options)) as (ask, _):
        yield LlamaCpp(ask)


@pytest.fixture(scope="module")
def in_ollama(export: Export, ask_ollama: Ask) -> Ollama:
    command = export.command("p2pdiloco", "ollama")
    output_of(cli_command(*command[1:]))
    return Ollama(ask_ollama, command[2], export.tokenizer)


@pytest.fixture(params=["llama_cpp", "ollama"])
def client(request: pytest.FixtureRequest, export: Export) -> Client:
    return request.getfixturevalue(f"in_{request.param}")


def output_of(command: list[str]) -> str:
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_S
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def reply_for(answer: Message, *, is_reasoning_apart: bool) -> Reply:
    functions = [call["function"] for call in answer.get("tool_calls", ())]
    calls = [(each["name"], each["arguments"]) for each in functions]
    text, reasoning = answer["content"], answer.get("reasoning_content", "")
    if is_reasoning_apart or not reasoning:
        return Reply(text, reasoning, calls)
    return Reply(f"<think>\n{reasoning}\n</think>\n\n{text}".strip(), "", calls)


def test_the_export_has_no_warning_about_either_program(export: Export) -> None:
    assert not re.search("^warning: .*(Ollama|llama.cpp)", export.output, re.MULTILINE)


def test_the_prompts_are_those_behind_which_the_answers_were_learnt(
    export: Export, client: Client
) -> None:
    requests = [request for row in export.rows.values() for request, _ in row.exchanges()]
    asked = [export.tokenizer.decode(client.prompt_tokens(each)) for each in requests]
    assert set(asked) == set(map(export.tokenizer.decode, export.learnt_prompts()))


def test_a_long_question_reaches_the_model_whole(export: Export, client: Client) -> None:
    ((request, _),) = export.rows[LONG].exchanges()
    num_learnt = max(map(len, export.learnt_prompts()))
    assert client.num_tokens_read(request) == num_learnt > OLLAMA_DEFAULT_CONTEXT


def test_answers_reasoning_and_tool_calls_come_back_as_they_were_learnt(
    export: Export, client: Client
) -> None:
    """llama.cpp leaves a think block in the text, unless the template has a place for reasoning."""
    is_apart = export.family.has_reasoning or isinstance(client, Ollama)
    rows = [row for name, row in export.rows.items() if name != LONG]
    exchanges = [each for row in rows for each in row.exchanges()]
    replies = [client.reply(request) for request, _ in exchanges]
    assert replies == [reply_for(answer, is_reasoning_apart=is_apart) for _, answer in exchanges]


def test_llama_cli_gives_the_learnt_answer(export: Export) -> None:
    command = [*export.command("llama-cli"), "--single-turn", "--prompt", "Where to?"]
    assert "Oslo." in output_of(command)


def test_ollama_run_gives_the_learnt_answer(in_ollama: Ollama) -> None:
    assert output_of(["ollama", "run", in_ollama.model, "Where to?"]).strip().endswith("Oslo.")
