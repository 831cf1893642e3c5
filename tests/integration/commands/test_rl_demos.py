"""The demos that learn from rewards, on a tiny model."""

import json
import signal
import subprocess
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest
from tiny_checkpoint import tiny_model, write_checkpoint
from transformers import AutoTokenizer

from benchmarks.harness.daemons import PATIENCE_S, free_port, wait_until
from p2pdiloco_daemon.system.processes.command import cli_command
from p2pdiloco_daemon.workflows.demo.reading_rewards import COLORS
from tests.integration.commands.test_demo_command import has_merged, status_of
from tests.support.accusations import is_accusation

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1800)]


def write_guesser(folder: Path, words: Sequence[str]) -> Path:
    """Writes a model that answers any prompt with one of the words, drawn at random.

    A large entry of each token's embedding passes through the layers, and says whether one of the
    words or the end comes next. It is too large for the agent's warm start to change that.
    """
    tokenizer = AutoTokenizer.from_pretrained(write_checkpoint(folder))
    first_word = len(tokenizer)
    tokenizer.add_tokens(list(words))
    model = tiny_model(vocab_size=len(tokenizer))
    embeddings = model.get_input_embeddings().weight.data
    head = model.get_output_embeddings().weight.data
    embeddings[:first_word, 0] = 10
    head[first_word:, 0] = 2
    embeddings[first_word:, 1] = 10
    head[tokenizer.eos_token_id, 1] = 2
    tokenizer.save_pretrained(folder)
    model.save_pretrained(folder)
    return folder


def merges_once_rewards_differ(demo: subprocess.Popen[str], port: int) -> int | None:
    """Returns the number of merges, once a node has learnt from a group of unequal rewards."""
    assert demo.poll() is None, f"the demo ended early, with {demo.returncode}"
    for status in filter(None, map(status_of, (port, port + 1))):
        if status["learning"] and status["learning"]["learnt_from"]:
            return int(status["merges_total"])
    return None


@pytest.mark.parametrize("task", ["rl", "agent"])
@pytest.mark.exhaustive
def test_an_rl_demo_runs_its_reward_file(tmp_path: Path, task: str) -> None:
    """Both tasks ask for colors, so a model that guesses one is sometimes right."""
    model, port = str(write_guesser(tmp_path / "model", COLORS)), free_port(2)
    command = cli_command("demo", "--task", task, "--json")
    where = ["--model", model, "--nodes", "2", "--dir", str(tmp_path / "demo"), "--port", str(port)]
    with subprocess.Popen([*command, *where], stdout=subprocess.PIPE, text=True) as demo:
        try:
            merges = wait_until("a reward", partial(merges_once_rewards_differ, demo, port))
            wait_until("its merge", partial(has_merged, demo, port, merges + 2))
        finally:
            demo.send_signal(signal.SIGINT)
        output, _ = demo.communicate(timeout=PATIENCE_S)
    assert demo.returncode == 0
    outcome = json.loads(output.splitlines()[-1])
    assert outcome["anchors_identical"] and outcome["reward_after"] is not None
    assert not any(is_accusation(log.read_text()) for log in (tmp_path / "demo").glob("*.log"))
