"""`train --ollama` ends with the model in a real Ollama, or with the command that gets it there."""

import asyncio
import json
import shlex
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from tiny_checkpoint import write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, free_port
from benchmarks.harness.model_servers import Ask, ollama_server
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.system.processes.command import cli_command
from p2pdiloco_daemon.workflows.export.ollama import model_id

pytestmark = [pytest.mark.loopback, pytest.mark.exhaustive, pytest.mark.timeout(900)]

SERVED = "Ctrl-C stops"
"""The last line that `train` prints before the training."""


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The words of a short `train`, in a working directory whose name needs quotes."""
    folder = tmp_path / "Ada's $models"
    model = write_checkpoint(folder / "base")
    data = write_chats(folder / "chats.jsonl")
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    where = ["--listen=127.0.0.1", f"--port={free_port()}", "--status-port=0", "--no-upnp"]
    return ["train", f"--model={model}", f"--data={data}", "--end-tokens=600", *where]


def start(*words: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        cli_command(*words),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def output_of(*words: str) -> str:
    with start(*words) as owner:
        said, _ = owner.communicate()
    assert owner.returncode == 0, said
    return said


def paste(command: str) -> None:
    """Runs a printed command in a shell, in another folder, with a question as its input."""
    command = command.replace("p2pdiloco ollama", shlex.join(cli_command("ollama")))
    subprocess.run(command, shell=True, cwd="/", input=b"Hi", timeout=PATIENCE_S, check=True)


def test_one_command_ends_with_a_model_that_runs_and_keeps_the_earlier_one(
    job: list[str], ask_ollama: Ask
) -> None:
    said = output_of(*job, "--ollama=sums")
    assert said.splitlines()[-1] == "it is in Ollama: ollama run sums"
    assert Path("chats-model/model.safetensors").exists()
    paste("ollama run sums")

    first_id = asyncio.run(model_id("sums"))
    names = {each["name"] for each in ask_ollama("api/tags")["models"]}
    output_of(*job, "--ollama=sums")
    assert {each["name"] for each in ask_ollama("api/tags")["models"]} == names

    said = output_of(*job, "--seed=1", "--ollama=sums", "--gguf=q5_0")
    assert "sums will be kept" in said.partition(SERVED)[0]
    assert "kept as sums:chats\n" in said
    assert asyncio.run(model_id("sums:chats")) == first_id
    listed = json.loads(output_of("runs", "--json"))
    assert [each["ollama"] for each in listed] == [["sums:chats"], ["sums"]]
    assert "sums:chats in Ollama" in output_of("remove", "chats", "--dry-run")
    assert ask_ollama("api/show", {"model": "sums"})["details"]["quantization_level"] == "Q5_0"


def test_one_command_finishes_the_job_if_ollama_went_away_during_the_training(
    job: list[str], ask_ollama: Ask, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        with ollama_server() as (_, address), monkeypatch.context() as patch:
            patch.setenv("OLLAMA_HOST", address)
            owner = stack.enter_context(start(*job, "--wait-for=2", "--ollama=late"))
            stack.callback(owner.kill)
            assert any(line.startswith(SERVED) for line in owner.stdout)
        assert main(["start"]) == 0
        said = owner.stdout.read()
        assert owner.wait() == 1, said
    paste(said.splitlines()[-1].partition("finishes the job: ")[2])
    assert "late:latest" in {each["name"] for each in ask_ollama("api/tags")["models"]}
