"""README's first commands, from `train` and a friend's `join` to the answer of a real Ollama."""

import json
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from three_runs import inputs_of
from tiny_checkpoint import write_checkpoint
from transformers import AutoTokenizer

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, PagedDaemon, free_port
from benchmarks.harness.friends import Home, invites_of, until_exported, until_waiting
from benchmarks.harness.launchers import shared_forkserver
from p2pdiloco_bootstrap.membership.invite import PREFIX

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(900)]

ANSWERS = {"The capital of Norway": "Oslo", "The capital of Peru": "Lima"}
TEMPLATE = (
    "{% for m in messages %}"
    "{{ m.content ~ '<end>' if m.role == 'assistant' else '<turn>' ~ m.content }}{% endfor %}"
)
"""Puts an answer right behind its question, so that a random model need not learn to attend."""


@pytest.fixture(scope="session", autouse=True)
def _forkserver() -> None:
    """Starts it before this file's environment is set, which it would keep for later tests."""
    shared_forkserver()


def answer_of_ollama(model: str, question: str) -> str:
    command = ["ollama", "run", model, question]
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE_S
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.usefixtures("ask_ollama")
def test_ollama_gives_the_answers_that_an_owner_and_a_friend_have_trained(tmp_path: Path) -> None:
    model, data = write_checkpoint(tmp_path / "base"), tmp_path / "chats.json"
    AutoTokenizer.from_pretrained(model, chat_template=TEMPLATE).save_pretrained(model)
    rows = [{"question": question, "answer": answer} for question, answer in ANSWERS.items()]
    data.write_text(json.dumps(rows * 300))
    words = ["train", str(tmp_path / "chats.toml"), "--model", str(model), "--data", str(data)]
    words += ["--invite", "anna", "--wait-for", "2", "--ollama", "my-model", "--no-upnp"]
    words += ["--listen", "127.0.0.1", "--port", str(free_port()), "--status-port", "0"]
    with ExitStack() as stack:
        owner = PagedDaemon(tmp_path / "owner", words)
        stack.callback(owner.end)
        anna = NodeProcess(
            tmp_path / "anna", owner.line_starting(PREFIX), options=["--ollama=hers"]
        )
        stack.callback(anna.end)
        for member in (owner, anna):
            assert member.process.wait(PATIENCE_S) == 0, member.words()

    assert "it is in Ollama: ollama run my-model\n" in owner.words()
    answers = {question: answer_of_ollama("my-model", question) for question in ANSWERS}
    assert answers == ANSWERS, owner.words()
    assert anna.words().endswith("it is in Ollama: ollama run hers\n")
    assert {question: answer_of_ollama("hers", question) for question in ANSWERS} == ANSWERS
    assert (
        re.findall(r"in q5_0 \(.*", anna.words())
        == re.findall(r"in q5_0 \(.*", owner.words())
        != []
    )
    assert not list(anna.directory.rglob("*.gguf"))


@pytest.mark.exhaustive
@pytest.mark.usefixtures("ask_ollama")
def test_a_follower_gets_each_result_under_a_name_of_its_own(tmp_path: Path) -> None:
    with ExitStack() as stack:
        owner = Home(tmp_path / "me", stack)
        first = owner.train(*inputs_of(owner, "sums"), "--invite=anna", "--wait-for=2")
        invite = invites_of(first)["anna"]
        anna = Home(tmp_path / "anna", stack).join(invite, "--follow", "--ollama=hers")
        until_exported(first)
        until_exported(owner.train(str(owner.folder / "sums.toml"), "--lr=1e-4", "--wait-for=2"))
        until_waiting(anna, ["sums-2"])

    listed = subprocess.run(["ollama", "list"], capture_output=True, text=True, timeout=PATIENCE_S)
    assert sorted(re.findall(r"hers:(\S+)-\w{8}\s", listed.stdout)) == ["sums", "sums-2"]
