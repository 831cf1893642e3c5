"""`train` exports nothing while the reward fails, and resumes once it works."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from own_tasks import write_sources
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, free_port
from tests.integration.commands.test_train import started

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]

REWARDS = """
import os

def judge(completions, completion_ids, **kwargs):
    if os.path.exists({outage!r}):
        raise ConnectionError("the judge is down")
    return [{reward} for ids in completion_ids]
"""


def command(folder: Path, reward: str) -> list[str]:
    rows = [{"prompt": [{"role": "user", "content": f"Say {n}"}]} for n in range(40)]
    write_sources(folder, REWARDS.format(outage=str(folder / "outage"), reward=reward), rows)
    model = write_checkpoint(folder / "model")
    return [
        *("train", str(folder / "run.toml"), f"--model={model}", "--end-tokens=200"),
        *(f"--code={folder / 'rewards.py'}", f"--prompts={folder / 'prompts.jsonl'}"),
        *("--set=rl.num_groups=4", "--set=rl.group_size=4", "--set=rl.answer_tokens_max=5"),
        *("--listen=127.0.0.1", "--no-upnp", f"--port={free_port()}", "--status-port=0"),
    ]


def test_a_dead_reward_stops_the_run_which_then_resumes(tmp_path: Path) -> None:
    words = command(tmp_path, "sum(ids) % 7")
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", words)
        owner.line_starting("reached at ")  # The checks are over.
        (tmp_path / "outage").touch()
        error = "line 5: ConnectionError: the judge is down (in judge)"
        owner.until("the error on the page", lambda status: error in status["sentence"])
        assert owner.process.wait(PATIENCE_S) == 2, owner.words()
        assert f"{error}\nIf something" in owner.words()
        assert not (tmp_path / "run-model").exists()

        (tmp_path / "outage").unlink()
        again = started(stack, tmp_path, "again", words)
        assert again.process.wait(PATIENCE_S) == 0, again.words()
    assert (tmp_path / "run-model/model.safetensors").exists()


def test_the_base_is_not_exported_as_a_result(tmp_path: Path) -> None:
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", command(tmp_path, "1"))
        assert owner.process.wait(PATIENCE_S) == 2, owner.words()
    assert "the run has learnt nothing" in owner.words()
    assert "the rewards never differed" in owner.words()
    assert not (tmp_path / "run-model").exists()
