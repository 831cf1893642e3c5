"""`train --until` ends a real run that would otherwise take hours, or never end."""

import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest
from own_tasks import write_sources
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, free_port
from p2pdiloco_daemon.status.view import JsonObject
from tests.integration.commands.test_train import command, started

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]

PLANNED = 10**10
REWARDS = """
def length(completions, **kwargs):
    return [len(each[0]["content"]) / 10 for each in completions]
"""


def is_shortened(status: JsonObject) -> bool:
    return 0 < ((status["completion"] or {}).get("end_tokens") or 0) < PLANNED


def test_a_refused_deadline_is_corrected_and_then_outlasts_a_kill(tmp_path: Path) -> None:
    words = command(tmp_path, "--end-tokens", str(PLANNED), "--wait-for", "2", "--until")
    with ExitStack() as stack:
        refused = started(stack, tmp_path, "refused", [*words, "1s"])
        assert refused.process.wait(PATIENCE_S) == 2
        assert "the earliest is " in refused.words()
        assert "Ctrl-C stops" not in refused.words(), "the run is never served"

        killed = started(stack, tmp_path, "killed", [*words, "150s"])
        before = killed.until("an amended end", is_shortened)
        killed.kill()
        owner = started(stack, tmp_path, "again", [*words, "150s"])
        after = owner.until("its deadline", lambda status: status["deadline"])
        assert after["deadline"]["due_at"] == before["deadline"]["due_at"]
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    assert "goes ahead without those who are missing" in killed.words()
    assert "Traceback" not in owner.words()
    assert (tmp_path / "sums-model/model.safetensors").exists()


def test_an_rl_run_gets_an_end_and_a_decaying_rate(tmp_path: Path) -> None:
    rows = [{"prompt": [{"role": "user", "content": f"Say {n}"}]} for n in range(40)]
    write_sources(tmp_path, REWARDS, rows)
    model = write_checkpoint(tmp_path / "model")
    words = [
        *("train", str(tmp_path / "run.toml"), "--task=rl", f"--model={model}", "--until=150s"),
        *(f"--code={tmp_path / 'rewards.py'}", f"--prompts={tmp_path / 'prompts.jsonl'}"),
        *("--set=rl.num_groups=4", "--set=rl.group_size=4", "--set=rl.answer_tokens_max=5"),
        *("--listen=127.0.0.1", "--no-upnp", f"--port={free_port()}", "--status-port=0"),
    ]
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", words)
        owner.until("an end", is_shortened)
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    assert tomllib.loads((tmp_path / "run.toml").read_text())["inner"]["schedule"] == "linear"
    assert "has no end" not in owner.words() and "Traceback" not in owner.words()
    assert (tmp_path / "run-model/model.safetensors").exists()
